package migrations

import (
	"cmp"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// versionComment is the format of a table comment that records a set's version.
const versionComment = "watermill-idempotency, schema version %d"

// migratePlaceholders holds the values that [Set.Migrate] gives to the placeholders that [Write]
// fills in differently.
var migratePlaceholders = tables.Placeholders{
	// If a statement would fail or block on up-to-date tables, its step wraps it in a guard, from
	// {unlessIndex}, {unlessColumn} or {belowVersion} to {end}. Migrate checks the version before it
	// runs a step, so its guards are empty.
	"unlessIndex":  "",
	"unlessColumn": "",
	"belowVersion": "",
	"end":          "",

	// Write puts a guarded MySQL statement in a string literal, where the schema needs escaping.
	"escapedSchema": "{schema}",

	// This defines a MySQL column whose value comes from an expression.
	"computed": "as ({arg}) stored",

	// This ends the store's first step on PostgreSQL. Write leaves it out, since it would lower the
	// version of existing tables.
	"firstVersion": fmt.Sprintf("comment on table {schema}%s is '"+versionComment+"';", claimTable, 1),
}

// livePlaceholders holds the values for tables that may be in use. On PostgreSQL, a step that has
// one of them runs outside a transaction. [Set.placeholders] has the values for new tables.
var livePlaceholders = tables.Placeholders{
	"concurrently": "concurrently ",
	"mayCommit":    "true",
}

// semicolonInBlock matches a semicolon at the end of a line, if the next line is indented.
var semicolonInBlock = regexp.MustCompile(`;(\n+\t+)`)

// step is one SQL file of a [Set].
type step struct {
	// version is the set's version once the step has been applied.
	version int

	// source is the file's content, with none of its placeholders filled in.
	source string

	// recordVersion is the statement that follows source and records the version. It's empty for
	// the first step.
	recordVersion string

	// forLiveTables is the SQL that [Set.Migrate] runs on tables that may be in use. Only {schema}
	// remains to be filled in.
	forLiveTables string

	// forNewTables is like forLiveTables, except that it can always run in a transaction.
	forNewTables string
}

func (s step) runsOutsideTransaction() bool {
	return s.forLiveTables != s.forNewTables
}

// Steps returns the SQL that [Set.Migrate] executes for each step when it creates the tables.
// schemaPrefix may be empty.
func (s Set) Steps(dialect tables.Dialect, schemaPrefix string) ([]string, error) {
	steps, err := s.readSteps(dialect)
	if err != nil {
		return nil, err
	}
	return renderStepsAfter(0, steps, schemaPrefix), nil
}

// readSteps returns the set's steps, ordered by version.
func (s Set) readSteps(dialect tables.Dialect) ([]step, error) {
	files, err := s.listStepFiles(dialect)
	if err != nil {
		return nil, err
	}

	var steps []step
	var previousVersion int
	for _, file := range files {
		next, err := s.readStep(dialect, file, previousVersion)
		if err != nil {
			return nil, err
		}
		steps = append(steps, next)
		previousVersion = next.version
	}
	return steps, nil
}

// stepFile locates a step in [Set.Files].
type stepFile struct {
	path    string
	version int
}

// listStepFiles returns the set's files for a dialect, ordered by version.
func (s Set) listStepFiles(dialect tables.Dialect) ([]stepFile, error) {
	dir := s.stepsDir(dialect)
	entries, err := fs.ReadDir(s.Files, dir)
	if err != nil {
		return nil, err
	}

	var files []stepFile
	for _, entry := range entries {
		filePath := path.Join(dir, entry.Name())
		digits, _, _ := strings.Cut(entry.Name(), "_")
		version, err := strconv.Atoi(digits)
		if err != nil {
			return nil, stepVersionError(filePath)
		}
		files = append(files, stepFile{path: filePath, version: version})
	}

	slices.SortFunc(files, func(a, b stepFile) int { return cmp.Compare(a.version, b.version) })
	return files, nil
}

func (s Set) stepsDir(dialect tables.Dialect) string {
	if s.IsSharded {
		return path.Join(s.Name, "sharded")
	}
	return path.Join(s.Name, tables.Choose(dialect, "postgresql", "mysql", "sqlite"))
}

// readStep reads the step that upgrades the set from previousVersion.
func (s Set) readStep(dialect tables.Dialect, file stepFile, previousVersion int) (step, error) {
	if file.version <= previousVersion {
		return step{}, stepVersionError(file.path)
	}

	content, err := fs.ReadFile(s.Files, file.path)
	if err != nil {
		return step{}, err
	}
	// Statements are later split at ";\n", but a vendored copy on Windows may have CRLF line
	// endings.
	source := strings.ReplaceAll(string(content), "\r\n", "\n")

	// Some tools split there too, so the semicolons inside a block move to the start of a line.
	source = semicolonInBlock.ReplaceAllString(source, "$1; ")

	// This statement is generated so that the author of a step can't forget it.
	var recordVersion string
	if previousVersion > 0 {
		recordVersion = "\n" + generatorFor(dialect).recordVersionSQL(s, previousVersion, file.version) + ";\n"
	}
	template := source + recordVersion

	// The set's placeholders go first, because they can appear inside a guard's argument.
	liveTemplate := s.placeholders().Expand(livePlaceholders.Expand(template))
	newTemplate := s.placeholders().Expand(template)

	// Both variants have the same placeholders, so it's enough for Fill to check one.
	forLiveTables, err := migratePlaceholders.Fill(liveTemplate)
	if err != nil {
		return step{}, fmt.Errorf("migration %s: %w", file.path, err)
	}

	return step{
		version:       file.version,
		source:        source,
		recordVersion: recordVersion,
		forLiveTables: forLiveTables,
		forNewTables:  migratePlaceholders.Expand(newTemplate),
	}, nil
}

func stepVersionError(filePath string) error {
	return fmt.Errorf("migration %s doesn't have a unique version number; "+
		"start its file name with the next unused number", filePath)
}

// renderStepsAfter returns executable SQL for each step that is newer than version. Only PostgreSQL
// needs other SQL for live tables.
func renderStepsAfter(version int, steps []step, schemaPrefix string) []string {
	var scripts []string
	for _, step := range steps {
		if step.version > version {
			scripts = append(scripts, tables.In(schemaPrefix)(step.forNewTables))
		}
	}
	return scripts
}

// splitStatements returns a script's statements, without their semicolons.
func splitStatements(script string) []string {
	return strings.Split(strings.TrimSuffix(strings.TrimSpace(script), ";"), ";\n")
}

func latestVersion(steps []step) int {
	return steps[len(steps)-1].version
}
