package migrations

import (
	"cmp"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// versionComment is the format of a table comment that records a set's version.
const versionComment = "watermill-idempotency, schema version %d"

// migrateMarks holds the values that [Set.Migrate] gives to the marks that [Write] fills in
// differently.
var migrateMarks = tables.Placeholders{
	// If a statement would fail or block on up-to-date tables, its step wraps it in a guard, from
	// {unlessIndex} or {belowVersion} to {end}. Migrate checks the version before it runs a step,
	// so its guards are empty.
	"unlessIndex":  "",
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

// step is one SQL file of a [Set].
type step struct {
	// version is the set's version once the step has been applied.
	version int

	// source is the file's content, with none of its marks filled in.
	source string

	// recordVersion is the statement that follows source and records the version. It's empty for
	// the first step.
	recordVersion string

	// forLiveTables is the SQL that [Set.Migrate] runs on tables that may be in use. Only {schema}
	// remains to be filled in.
	forLiveTables string

	// forNewTables is like forLiveTables, except that it never builds indexes concurrently, so it
	// can run in a transaction.
	forNewTables string
}

func (s step) buildsIndexConcurrently() bool {
	return s.forLiveTables != s.forNewTables
}

// Steps returns the SQL that [Set.Migrate] executes for each step. schemaPrefix may be empty.
func (s Set) Steps(dialect tables.Dialect, schemaPrefix string) ([]string, error) {
	steps, err := s.readSteps(dialect)
	if err != nil {
		return nil, err
	}
	return renderStepsAfter(0, steps, schemaPrefix), nil
}

// readSteps returns the set's steps, ordered by version.
func (s Set) readSteps(dialect tables.Dialect) ([]step, error) {
	dir := s.stepsDir(dialect)
	entries, err := fs.ReadDir(s.Files, dir)
	if err != nil {
		return nil, err
	}
	slices.SortFunc(entries, func(a, b fs.DirEntry) int {
		return cmp.Compare(stepVersion(a.Name()), stepVersion(b.Name()))
	})

	var steps []step
	var previousVersion int
	for _, entry := range entries {
		next, err := s.readStep(dialect, path.Join(dir, entry.Name()), previousVersion)
		if err != nil {
			return nil, err
		}
		steps = append(steps, next)
		previousVersion = next.version
	}
	return steps, nil
}

func (s Set) stepsDir(dialect tables.Dialect) string {
	if s.IsSharded {
		return path.Join(s.Name, "sharded")
	}
	return path.Join(s.Name, tables.Choose(dialect, "postgresql", "mysql", "sqlite"))
}

// readStep reads the file at the given path in s.Files. previousVersion is 0 for the first step.
func (s Set) readStep(dialect tables.Dialect, name string, previousVersion int) (step, error) {
	version := stepVersion(path.Base(name))
	if version <= previousVersion {
		return step{}, fmt.Errorf("migration %s has no version of its own; begin its name with the next number", name)
	}

	content, err := fs.ReadFile(s.Files, name)
	if err != nil {
		return step{}, err
	}
	// Statements are later split at ";\n", but a vendored copy on Windows may have CRLF line
	// endings.
	source := strings.ReplaceAll(string(content), "\r\n", "\n")

	// This statement is generated so that the author of a step can't forget it.
	var recordVersion string
	if previousVersion > 0 {
		recordVersion = "\n" + backendFor(dialect, nil).recordVersionSQL(s, previousVersion, version) + ";\n"
	}
	template := source + recordVersion

	liveMarks := s.marks()
	liveMarks["concurrently"] = "concurrently "
	forLiveTables, err := migrateMarks.Fill(liveMarks.Expand(template))
	if err != nil {
		return step{}, fmt.Errorf("migration %s: %w", name, err)
	}

	return step{
		version:       version,
		source:        source,
		recordVersion: recordVersion,
		forLiveTables: forLiveTables,
		forNewTables:  migrateMarks.Expand(s.marks().Expand(template)),
	}, nil
}

// stepVersion returns the number at the start of a file name, or 0 if there is none.
func stepVersion(fileName string) int {
	digits, _, _ := strings.Cut(fileName, "_")
	version, _ := strconv.Atoi(digits) // readStep rejects version 0.
	return version
}

// renderStepsAfter returns executable SQL for each step that is newer than version.
func renderStepsAfter(version int, steps []step, schemaPrefix string) []string {
	var scripts []string
	for _, step := range steps {
		if step.version > version {
			scripts = append(scripts, tables.In(schemaPrefix)(step.forLiveTables))
		}
	}
	return scripts
}

func latestVersion(steps []step) int {
	return steps[len(steps)-1].version
}
