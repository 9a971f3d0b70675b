package migrations

import (
	"log/slog"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

var (
	// flywayMultipartName matches a Flyway migration whose version has several parts, separated by
	// dots or single underscores, as in V1.1.0 or V1_2.
	flywayMultipartName = regexp.MustCompile(`^[VUB]\d+[._]\d.*__.*\.sql$`)

	// concurrentIndexStep matches step 2 as earlier releases generated it, in a form that can't be
	// sent as a single query.
	concurrentIndexStep = regexp.MustCompile(`idempotency_claim_age;\s+create index concurrently`)
)

// logAdvice tells the user what they still have to do, if anything, to make the named file work
// with their tool.
func (f folder) logAdvice(log *slog.Logger, name string) {
	if advice := f.advice(name); advice != "" {
		log.Warn("idempotency: "+advice, "file", filepath.Join(f.dir, name))
	}
}

// repeatUnfollowedAdvice logs the advice again if a previously generated file hasn't been adapted
// to the tool yet. Until it is, the tool may skip the steps even though they're all in the folder.
func (f folder) repeatUnfollowedAdvice(log *slog.Logger) {
	if f.tool != toolOther {
		return
	}

	for _, migration := range f.upMigrations {
		if migration.hasGeneratedNameAndHeader() {
			f.logAdvice(log, migration.name)
			return
		}
	}
}

// warnAboutConcurrentIndex warns if the user has renamed a file containing [concurrentIndexStep]
// for golang-migrate. On a new database, golang-migrate fails on that file and marks the database
// as dirty.
func (f folder) warnAboutConcurrentIndex(log *slog.Logger) {
	for _, migration := range f.upMigrations {
		if migration.isForGolangMigrate() && concurrentIndexStep.MatchString(migration.content) {
			log.Warn("idempotency: golang-migrate fails on this file of an earlier release; "+
				`delete each "concurrently" in it`, "file", migration.name)
			return
		}
	}
}

// advice returns instructions for using the named generated file with the folder's tool, or "" if
// the file works as is.
func (f folder) advice(name string) string {
	const seeGuide = ", as docs/guides/orms.md of the library shows"

	switch {
	case slices.Contains(f.allNames, "atlas.sum"):
		return `run "atlas migrate hash"; ` +
			`Atlas drops the tables unless you exclude "idempotency_*" and skip drop_table in atlas.hcl` + seeGuide

	case f.usesBun():
		return "for bun, let Migrations.Discover find the file, " +
			`and exclude "idempotency_%" if you use AutoMigrator` + seeGuide

	case f.tool != toolOther, f.hasNoMigrations():
		return ""

	case slices.ContainsFunc(f.allNames, flywayMultipartName.MatchString):
		// Don't suggest a version. Only the team knows which part they'll increment next, and
		// Flyway rejects a migration whose version is lower than one it has applied.
		return "Flyway skips the file; rename it to V<version>__idempotency.sql, " +
			"with the version that your next migration would get"

	case slices.ContainsFunc(f.allNames, flywayName.MatchString):
		return "Flyway skips the file; rename it to V" + migrationNumber(name) + "__idempotency.sql"

	case f.anyFileContains("migrate:up"):
		return `dbmate refuses the file; add the line "-- migrate:up" at its start, and "-- migrate:down" at its end`

	case f.anyFileContains("+migrate Up"):
		return `sql-migrate refuses the file; replace each "+goose" in it by "+migrate"`

	default:
		return "the file is for golang-migrate or goose; " +
			"give it the name, the place and the header that your tool needs, and check that it is applied"
	}
}

func (f folder) usesBun() bool {
	if f.tool != toolGolangMigrate {
		return false
	}
	return f.anyFileContains("uptrace/bun/migrate") || slices.ContainsFunc(f.files, file.isGoMigration)
}

// hasNoMigrations reports whether the folder is empty apart from Go code, notes and names without
// an extension.
func (f folder) hasNoMigrations() bool {
	ignoredExtensions := []string{"", ".go", ".md", ".txt"}
	for _, name := range f.allNames {
		if !slices.Contains(ignoredExtensions, filepath.Ext(name)) {
			return false
		}
	}
	return true
}

func (f folder) anyFileContains(text string) bool {
	return slices.ContainsFunc(f.files, func(candidate file) bool {
		return strings.Contains(candidate.content, text)
	})
}

// hasGeneratedNameAndHeader reports whether the file still has the name and the first line that the
// library gave it.
func (f file) hasGeneratedNameAndHeader() bool {
	return f.isGenerated() && gooseName.MatchString(f.name) && strings.HasPrefix(f.content, "-- +goose Up")
}
