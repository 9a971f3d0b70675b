package migrations

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// These patterns match the file names that each tool treats as migrations.
var (
	golangMigrateName = regexp.MustCompile(`^\d+_.*\.up\.`)
	gooseName         = regexp.MustCompile(`^\d+_.*\.(sql|go)$`)
	flywayName        = regexp.MustCompile(`^[VUB]\d.*__.*\.sql$`)
	sqlFileName       = regexp.MustCompile(`\.sql$`)
)

var (
	// generatedName matches the file names that this and earlier releases of the library generate.
	generatedName = regexp.MustCompile(`_idempotency(_parking)?(_\d+)?\.`)

	// gooseMarker matches goose's annotation in a SQL file, or its import path in a Go file.
	gooseMarker = regexp.MustCompile(`(?i)\+goose\s+up|pressly/goose`)
)

// downInfix is the part of a file name that marks a down migration.
const downInfix = ".down."

// tool is the third-party migration tool that a [folder] belongs to.
type tool int

const (
	// toolOther is any tool not listed below, such as Flyway or dbmate. It's assumed to run every
	// SQL file.
	toolOther tool = iota

	// toolGolangMigrate also covers bun, which names its SQL files the same way.
	toolGolangMigrate

	toolGoose
)

// detectTool guesses the tool from a folder's files, which must not include down migrations. The
// service's own files take precedence over generated ones, because earlier releases wrote goose
// files into every folder, whatever its tool.
func detectTool(files []file) tool {
	if slices.ContainsFunc(files, file.isOnlyForGolangMigrate) {
		return toolGolangMigrate
	}

	ownFiles := slices.DeleteFunc(slices.Clone(files), file.isGenerated)
	switch {
	case slices.ContainsFunc(ownFiles, file.isForGoose):
		return toolGoose
	case slices.ContainsFunc(ownFiles, file.isForGolangMigrate):
		return toolGolangMigrate
	case slices.ContainsFunc(ownFiles, file.isNumberedSQL):
		return toolOther
	case slices.ContainsFunc(ownFiles, file.isGoMigration):
		// Go migrations that don't import goose are assumed to be bun's.
		return toolGolangMigrate
	}

	// Only the generated files are left to go by.
	switch {
	case slices.ContainsFunc(files, file.isForGolangMigrate):
		return toolGolangMigrate
	case slices.ContainsFunc(files, file.isForGoose):
		return toolGoose
	default:
		return toolOther
	}
}

// recognizes reports whether the tool treats a file with this name as a migration.
func (t tool) recognizes(name string) bool {
	if t == toolGolangMigrate {
		return golangMigrateName.MatchString(name)
	}
	if t == toolGoose {
		return gooseName.MatchString(name)
	}
	return sqlFileName.MatchString(name)
}

// isOnlyForGolangMigrate reports whether the file rules out goose, which would fail on the missing
// annotation.
func (f file) isOnlyForGolangMigrate() bool {
	return f.isForGolangMigrate() && !gooseMarker.MatchString(f.content)
}

func (f file) isForGolangMigrate() bool {
	return golangMigrateName.MatchString(f.name)
}

func (f file) isForGoose() bool {
	return gooseMarker.MatchString(f.content) && gooseName.MatchString(f.name) && !f.isForGolangMigrate()
}

func (f file) isGenerated() bool {
	return generatedName.MatchString(f.name)
}

func (f file) isNumberedSQL() bool {
	return migrationNumber(f.name) != "" && sqlFileName.MatchString(f.name)
}

func (f file) isGoMigration() bool {
	return gooseName.MatchString(f.name) && filepath.Ext(f.name) == ".go"
}

func (f file) isDown() bool {
	return strings.Contains(f.name, downInfix)
}
