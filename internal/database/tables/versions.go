package tables

import (
	"context"
	"database/sql"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// These are versions of the tables. The code runs on all from the oldest on, including those that it does not know yet.
const (
	oldestVersion   = 3
	failuresVersion = 4
	// Only MySQL needs this step.
	openCallsVersion = 5
)

// features says what is off before each version.
var features = map[int]string{
	failuresVersion:  "the list of failed events",
	openCallsVersion: "the index of open calls",
}

// versioned is the part of a [Dialect] that reads versions.
type versioned interface {
	// version returns the version of the tables in a quoted schema, with a dot. Without tables, it returns 0.
	version(ctx context.Context, db *sql.DB, quoted string) (int, error)
	// latest returns the version that Migrate makes.
	latest() int
	// locate returns the quoted schema of the tables, with a dot. schema is "" for the default.
	locate(ctx context.Context, db *sql.DB, schema string) (quoted string, err error)
}

// Migrate creates the tables or brings them up to date. An update of the library must not stop a service whose role may not change
// them. So if the tables work as they are, it only logs its error.
func Migrate(ctx context.Context, d Dialect, db *sql.DB, config Config) error {
	sharded, err := findSharded(ctx, d, db, config)
	if err != nil {
		return err
	}
	if sharded != nil {
		return migrateSharded(ctx, d, db, config.Schema)
	}
	if config.RequireLatest {
		return d.Migrate(ctx, db, config.Schema)
	}
	quoted, err := d.locate(ctx, db, config.Schema)
	if err != nil {
		return err
	}
	tablesWork := func() bool {
		version, err := d.version(ctx, db, quoted)
		return err == nil && version >= oldestVersion
	}
	attempt := ctx
	// A step may wait for a lock, and the rest of the start often has the same deadline.
	if deadline, ok := ctx.Deadline(); ok && tablesWork() {
		var cancel context.CancelFunc
		attempt, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	err = d.Migrate(attempt, db, config.Schema)
	if err == nil || !tablesWork() {
		return err
	}
	slog.ErrorContext(ctx, "idempotency: tables were not updated, but still work; run Migrate as their owner", "schema", withoutDot(quoted), "err", err)
	return nil
}

// checkVersion fails if the tables are too old for claims, and logs the features that they are too old for.
func (t *Tables) checkVersion(ctx context.Context, db *sql.DB) error {
	version, err := t.version(ctx, db, t.schema)
	if err != nil {
		return err
	}
	if version < oldestVersion {
		return tooOld(t.Dialect, t.schema, version)
	}
	t.hasFailureTable.Store(version >= failuresVersion)
	var off []string
	for next := version + 1; next <= t.latest(); next++ {
		off = append(off, features[next])
	}
	if len(off) > 0 {
		slog.WarnContext(ctx, "idempotency: some features are off, because the tables are older than the library; run Migrate",
			"off", strings.Join(off, ", "), "schema", withoutDot(t.schema), "version", version)
	}
	return nil
}

func tooOld(d Dialect, quoted string, version int) error {
	return fmt.Errorf("%w: the tables in %s have version %d, and %d is needed; run Migrate", idempotency.ErrSetup, withoutDot(quoted), version, d.latest())
}

// keepsFailures reports whether the table of failed events exists. Until then, it asks the database each time, so that a migration
// needs no restart. The caller must not hold a connection.
func (t *Tables) keepsFailures(ctx context.Context) (bool, error) {
	if t.hasFailureTable.Load() {
		return true, nil
	}
	err := t.access(func(db *sql.DB) error {
		version, err := t.version(ctx, db, t.schema)
		if version >= failuresVersion {
			t.hasFailureTable.Store(true)
		}
		return err
	})
	return err == nil && t.hasFailureTable.Load(), err
}

func withoutDot(quoted string) string { return strings.TrimSuffix(quoted, ".") }
