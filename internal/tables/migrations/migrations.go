// Package migrations makes sure that the database has tables that are fit for the library. [Set.Migrate] creates or updates those of
// the store, of parking or of an outbox, and [Inspect] checks what is there. [Write] hands the same steps to another tool.
//
// # Changing a table
//
// Add a file with the next number to each folder of its set. The migrator records that number as the version:
//
//   - On PostgreSQL, it is in the comment of the set's main table.
//   - On MySQL, the store has it in idempotency_schema, and other sets in the comment of their main table.
//   - On SQLite, which has no comments, the store has it in idempotency_schema, and other sets in a table such as idempotency_parked_version.
//
// Older releases must work on the new tables. The new code must work on the old ones, because a service may lack the privilege to change
// them. [Set.Version] says which it has. In a sharded keyspace, vtgate refuses a new column for a few seconds after its step.
//
// For Write, a step must succeed on tables that already have it, and no other step may begin with the same statement. Write builds
// indexes without {concurrently}, so a new index on a large table needs a file of its own there.
package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"log/slog"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// These are versions of the store.
const (
	// FailuresVersion adds the table of failed events.
	FailuresVersion = 4
	// Only MySQL needs this step.
	openCallsVersion = 5
	changesVersion   = 6
)

// features says what is off before each version of the store.
var features = map[int]string{
	FailuresVersion:  "the list of failed events",
	openCallsVersion: "the index of open calls",
	changesVersion:   "the record of changes by people",
}

// versionComment is the comment of a table that records its version.
const versionComment = "watermill-idempotency, schema version %d"

// dialect holds how each database finds and changes the tables. The argument schema is "" for the default, and quoted is a quoted
// schema with a dot.
type dialect interface {
	// locate returns the quoted schema of a set.
	locate(ctx context.Context, db *sql.DB, set Set, schema string) (quoted string, err error)
	// inspect returns the dialect as this server understands it, the quoted schema and the identity of the store's tables. It fails if
	// claims would not last.
	inspect(ctx context.Context, db *sql.DB, schema string) (d tables.Dialect, quoted, identity string, err error)
	// version returns the version of a set, or 0 without tables. With an error, it returns the version that the set has at least.
	version(ctx context.Context, db queryer, set Set, quoted string) (int, error)
	// record returns the SQL that raises the version.
	record(set Set, from, to int) string
	// migrate takes the steps that the tables lack.
	migrate(ctx context.Context, db *sql.DB, set Set, schema string, steps []step) error

	// schemaScript returns a schema in its quoted form, and the SQL that prepares it for [Write].
	schemaScript(schema string) (quoted, script string)
	// scripts returns the SQL of some steps for [Write]. last is the version that the set has afterwards.
	scripts(set Set, steps []step, last int, quoted string) []string
}

func dialectOf(d tables.Dialect, log *slog.Logger) dialect {
	return tables.Choose[dialect](d, postgreSQL{log}, mySQL{}, sqlite{})
}

// Migrate migrates the tables of the store, with a shard key if they need one.
func Migrate(ctx context.Context, kind tables.Dialect, db *sql.DB, config tables.Config) error {
	sharding, err := findSharding(ctx, kind, db, config)
	if err != nil {
		return err
	}
	set := Store
	set.IsSharded = sharding != nil
	d := dialectOf(kind, config.Log())
	quoted, err := d.locate(ctx, db, set, config.Schema)
	if err != nil {
		return err
	}
	version, err := d.version(ctx, db, set, quoted)
	// Tables without a version may still have claims, for example after a dump.
	isNew := err == nil && version == 0 && findClaim(ctx, db, quoted) != nil
	if err = set.Migrate(ctx, kind, db, config); err == nil && isNew {
		// Each new service does this once, so the line is not a warning.
		config.Log().InfoContext(ctx, "idempotency: created an empty table of claims; if this service has run before with this library, "+
			"its old events count as new and its parked events are missing, so stop it and see docs/troubleshooting.md",
			"table", quoted+claimTable, "other_schemas", cmp.Or(nameOtherSchemas(ctx, kind, db, quoted), "none"))
	}
	return err
}

// MigrateParking migrates the tables of parking beside those of a store.
func MigrateParking(ctx context.Context, t *tables.Tables) error {
	config := tables.Config{Schema: tables.Unquote(t.Schema), RequireLatest: t.RequireLatest, Logger: t.Logger}
	return t.Access(func(db *sql.DB) error {
		err := Parking.Migrate(ctx, t.Dialect, db, config)
		if err == nil && t.Dialect == (tables.PostgreSQL{}) {
			restoreGate(ctx, t, db)
		}
		return err
	})
}

// Migrate creates the tables or brings them up to date. An update of the library must not stop a service whose role may not change
// them. So if the tables work as they are, it only logs its error, unless the config requires the latest.
func (s Set) Migrate(ctx context.Context, kind tables.Dialect, db *sql.DB, config tables.Config) error {
	d := dialectOf(kind, config.Log())
	steps, err := s.read(kind)
	if err != nil {
		return err
	}
	if config.RequireLatest {
		return d.migrate(ctx, db, s, config.Schema, steps)
	}
	quoted, err := d.locate(ctx, db, s, config.Schema)
	if err != nil {
		return err
	}
	tablesWork := func() bool {
		// The migration reads the version too, and reports the error.
		version, _ := d.version(ctx, db, s, quoted)
		return version >= s.oldest
	}
	attempt := ctx
	// A step may wait for a lock, and the rest of the start often has the same deadline.
	if deadline, ok := ctx.Deadline(); ok && tablesWork() {
		var cancel context.CancelFunc
		attempt, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	err = d.migrate(attempt, db, s, config.Schema, steps)
	if err == nil || !tablesWork() {
		return err
	}
	config.Log().ErrorContext(ctx, "idempotency: tables were not updated, but still work; run Migrate as their owner",
		"schema", withoutDot(quoted), "table", s.Table, "err", err)
	return nil
}

// Version returns the version of the set as it is now. Without tables, it returns 0.
func (s Set) Version(ctx context.Context, t *tables.Tables, db *sql.DB) (int, error) {
	return dialectOf(t.Dialect, t.Log(ctx)).version(ctx, db, s, t.Schema)
}

func withoutDot(quoted string) string { return strings.TrimSuffix(quoted, ".") }

// pause waits for half a second, or until ctx ends.
func pause(ctx context.Context) error {
	wait.Sleep(ctx, 500*time.Millisecond)
	return ctx.Err()
}
