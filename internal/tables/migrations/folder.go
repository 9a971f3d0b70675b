package migrations

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

var (
	gooseDownSection = regexp.MustCompile(`(?is)\+goose\s+down.*`)
	sqlComment       = regexp.MustCompile(`--.*|(?s:/\*.*?\*/)`)
	sqlWord          = regexp.MustCompile(`[\pL\d_]+`)
)

// optionalWords don't affect what a statement creates, so they're ignored when comparing SQL. The
// last two are the default schemas of PostgreSQL and SQLite.
var optionalWords = []string{"if", "not", "exists", "concurrently", "public", "main"}

// folder is a snapshot of the directory where a service keeps its migrations. [Write] uses it to
// work out which tool the service uses, which steps are already there, and what to call a new file.
type folder struct {
	dir  string
	tool tool

	// allNames holds the base name of every file and subdirectory, at any depth.
	allNames []string

	// files holds the migrations and Go files at the top level.
	files []file

	// upMigrations is the subset of files that the tool runs when it migrates up.
	upMigrations []file
}

// file is a migration or a Go file in a [folder].
type file struct {
	name    string
	content string

	// normalizedSQL is the content up to goose's down section, after [normalizeSQL].
	normalizedSQL string
}

// readFolder reads the migrations in dir. A directory that doesn't exist is treated as empty.
func readFolder(dir string) (folder, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return folder{}, err
	}

	result := folder{dir: dir}
	for _, entry := range entries {
		name := entry.Name()
		if strings.HasPrefix(name, ".") {
			continue
		}
		result.allNames = append(result.allNames, namesInTree(filepath.Join(dir, name))...)

		if entry.IsDir() || !isMigrationOrGoFile(name) {
			continue
		}
		parsed, err := readFile(dir, name)
		if err != nil {
			return folder{}, err
		}
		result.files = append(result.files, parsed)
	}

	candidates := slices.DeleteFunc(slices.Clone(result.files), file.isDown)
	result.tool = detectTool(candidates)
	for _, candidate := range candidates {
		if result.tool.recognizes(candidate.name) {
			result.upMigrations = append(result.upMigrations, candidate)
		}
	}
	return result, nil
}

// missingSteps returns the steps that none of the folder's migrations apply.
func (f folder) missingSteps(steps []step, schemaPrefix string) []step {
	var missing []step
	for _, step := range steps {
		if !f.hasStep(tables.In(schemaPrefix)(step.forNewTables)) {
			missing = append(missing, step)
		}
	}
	return missing
}

// hasStep reports whether the folder's tool runs the step with the given SQL. Users rename, merge
// and reformat their files, so it only looks for the opening words of the step's first statement.
func (f folder) hasStep(script string) bool {
	opening := sqlComment.ReplaceAllString(script, "")
	if end := strings.IndexAny(opening, "(;"); end >= 0 {
		opening = opening[:end]
	}
	opening = normalizeSQL(opening)

	return slices.ContainsFunc(f.upMigrations, func(migration file) bool {
		return strings.Contains(migration.normalizedSQL, opening)
	})
}

// namesInTree returns the base names of root and everything below it.
func namesInTree(root string) []string {
	var names []string
	// Errors are ignored, because the migration tool can't use an unreadable subdirectory either.
	_ = filepath.WalkDir(root, func(path string, _ fs.DirEntry, _ error) error {
		names = append(names, filepath.Base(path))
		return nil
	})
	return names
}

func isMigrationOrGoFile(name string) bool {
	extension := filepath.Ext(name)
	if extension == ".sql" || extension == ".go" {
		return true
	}

	// Migrations for golang-migrate can have any extension.
	return golangMigrateName.MatchString(name) || strings.Contains(name, downInfix)
}

func readFile(dir, name string) (file, error) {
	data, err := os.ReadFile(filepath.Join(dir, name)) //nolint:gosec // The user chooses the directory.
	if err != nil {
		return file{}, err
	}

	content := string(data)
	upSection := gooseDownSection.ReplaceAllString(content, "")
	return file{name: name, content: content, normalizedSQL: normalizeSQL(upSection)}, nil
}

// normalizeSQL reduces SQL to its lowercase words, dropping comments, punctuation and
// [optionalWords]. Every word has a space on both sides, so that a substring search only matches
// whole words.
func normalizeSQL(script string) string {
	withoutComments := sqlComment.ReplaceAllString(script, " ")
	words := sqlWord.FindAllString(strings.ToLower(withoutComments), -1)
	words = slices.DeleteFunc(words, func(word string) bool { return slices.Contains(optionalWords, word) })
	return " " + strings.Join(words, " ") + " "
}
