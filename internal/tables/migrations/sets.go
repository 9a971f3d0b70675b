package migrations

import (
	"cmp"
	"embed"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

//go:embed store parking outbox
var files embed.FS

// Set is a group of tables that change together, and have one version.
type Set struct {
	// Files has the steps, in NAME/DIALECT/VERSION_SUBJECT.sql.
	Files fs.FS
	Name  string
	// Table is the main table, which steps may call {table}, or {name} without its schema.
	Table string
	// IsSharded chooses the steps in the folder "sharded" instead of those of MySQL.
	IsSharded bool

	// oldest is the first version that works. The code runs on all later ones, including those that it does not know yet.
	oldest int
	// probe is a query that returns a row once the first step is complete, which makes version 1. The store has none, because its
	// first step records a version.
	probe string
}

// These are all sets.
var (
	Store   = Set{Files: files, Name: "store", Table: claimTable, oldest: 3}
	Parking = Set{
		Files: files, Name: "parking", Table: "idempotency_parked", oldest: 1,
		probe: "select count(*) from {table}, {table}_name where id = 0 limit 1",
	}
	Outbox = Set{Files: files, Name: "outbox", Table: "idempotency_outbox", oldest: 1, probe: "select 1 from {table}_lease limit 1"}
)

// A valid name needs no quotes, and no server folds its case or shortens the names that derive from it.
var validName = regexp.MustCompile(`^[a-z0-9_]{0,32}$`)

// NamedOutbox returns the set of an outbox, whose name may be empty. The name is in the middle of the table's. At the end, names such
// as "lease" and "pkey" would collide with parts of another outbox.
func NamedOutbox(name string) (Set, error) {
	set := Outbox
	if !validName.MatchString(name) {
		return set, fmt.Errorf("%w: invalid name %q; use up to 32 of a-z, 0-9 and _", idempotency.ErrSetup, name)
	}
	if name != "" {
		set.Table = "idempotency_" + name + "_outbox"
	}
	return set, nil
}

// step is a file of a set. Its texts still have the mark {schema}.
type step struct {
	version int
	// text changes tables that are in use. onEmpty is the same for new tables, whose indexes can be built in a transaction.
	text, onEmpty string
	// source is the file with all its marks, and record is the statement that follows it. [Write] fills them in its own way.
	source, record string
}

func (s step) isConcurrent() bool { return s.text != s.onEmpty }

// Steps returns the SQL that [Set.Migrate] executes. quoted is "", or a quoted schema with a dot.
func (s Set) Steps(kind tables.Dialect, quoted string) ([]string, error) {
	steps, err := s.read(kind)
	return textsAfter(0, steps, quoted), err
}

// read returns the steps in order. It ends each but the first with the statement that records its version, so that no file can
// forget that.
func (s Set) read(kind tables.Dialect) ([]step, error) {
	folder := path.Join(s.Name, tables.Choose(kind, "postgresql", "mysql", "sqlite"))
	if s.IsSharded {
		folder = path.Join(s.Name, "sharded")
	}
	entries, err := fs.ReadDir(s.Files, folder)
	if err != nil {
		return nil, err
	}
	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return cmp.Compare(versionOf(a), versionOf(b)) })
	var steps []step
	var previous int
	for _, entry := range entries {
		name, next := path.Join(folder, entry.Name()), step{version: versionOf(entry)}
		if next.version <= previous {
			return nil, fmt.Errorf("migration %s has no version of its own; begin its name with the next number", name)
		}
		content, err := fs.ReadFile(s.Files, name)
		if err != nil {
			return nil, err
		}
		// Statements are split at line ends, which a vendored copy on Windows may have as CRLF.
		next.source = strings.ReplaceAll(string(content), "\r\n", "\n")
		if previous > 0 {
			next.record = "\n" + dialectOf(kind, nil).record(s, previous, next.version) + ";\n"
		}
		text := next.source + next.record
		if next.text, err = inMigrate.Fill(s.marks("concurrently ").Expand(text)); err != nil {
			return nil, fmt.Errorf("migration %s: %w", name, err)
		}
		next.onEmpty = inMigrate.Expand(s.marks("").Expand(text))
		steps, previous = append(steps, next), next.version
	}
	return steps, nil
}

func (s Set) marks(concurrently string) tables.Marks {
	return tables.Marks{"table": "{schema}" + s.Table, "name": s.Table, "concurrently": concurrently}
}

// Probe returns a query for MySQL or SQLite that returns a row if the tables of parking exist. On MySQL, it also serves an outbox.
func (s Set) Probe(quoted string) string { return s.query(s.probe, quoted) }

// query returns a statement on the tables in a quoted schema.
func (s Set) query(text, quoted string) string { return tables.In(quoted)(s.marks("").Expand(text)) }

// isStore reports whether this is the set that has its version in idempotency_schema on MySQL and SQLite. No other set may use
// that table, because older releases take its highest row for the version of the store.
func (s Set) isStore() bool { return s.Table == claimTable }

// unrecorded returns the version of tables that exist, but have not recorded one.
func (s Set) unrecorded() int {
	if s.isStore() {
		return 0
	}
	return 1
}

// versionOf returns the number at the start of a file's name, or 0.
func versionOf(file fs.DirEntry) int {
	number, _, _ := strings.Cut(file.Name(), "_")
	version, _ := strconv.Atoi(number)
	return version
}

// textsAfter returns the SQL of the steps that tables of a version lack.
func textsAfter(version int, steps []step, quoted string) (texts []string) {
	for _, s := range steps {
		if s.version > version {
			texts = append(texts, tables.In(quoted)(s.text))
		}
	}
	return texts
}

func latest(steps []step) int { return steps[len(steps)-1].version }
