// Package migrations makes sure that the database has tables that are fit for the library. [Migrate] creates or updates them with the
// SQL files of its folders, and [Inspect] checks what is there.
package migrations

import (
	"context"
	"database/sql"
	"embed"
	"io/fs"
	"log/slog"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

//go:embed postgresql mysql sqlite sharded parking
var folders embed.FS

// These are versions of the tables. The code runs on all from the oldest on, including those that it does not know yet.
const (
	oldestVersion = 3
	// FailuresVersion adds the table of failed events.
	FailuresVersion = 4
	// Only MySQL needs this step.
	openCallsVersion = 5
)

// features says what is off before each version.
var features = map[int]string{
	FailuresVersion:  "the list of failed events",
	openCallsVersion: "the index of open calls",
}

// dialect holds how each database finds and changes the tables. The argument schema is "" for the default, and quoted is a quoted
// schema with a dot.
type dialect interface {
	// locate returns the quoted schema of the tables.
	locate(ctx context.Context, db *sql.DB, schema string) (quoted string, err error)
	// inspect returns the dialect as this server understands it, the quoted schema and the identity of the tables. It fails if
	// claims would not last.
	inspect(ctx context.Context, db *sql.DB, schema string) (d tables.Dialect, quoted, identity string, err error)
	// version returns the version of the tables. Without tables, it returns 0.
	version(ctx context.Context, db *sql.DB, quoted string) (int, error)
	// latest returns the version that migrate makes.
	latest() int
	// migrate brings the tables to the latest version, or creates them.
	migrate(ctx context.Context, db *sql.DB, schema string) error
	migrateParking(ctx context.Context, db *sql.DB, quoted string) error
}

func dialectOf(d tables.Dialect, log *slog.Logger) dialect {
	return tables.Choose[dialect](d, postgreSQL{log}, mySQL{}, sqlite{})
}

// Migrate creates the tables or brings them up to date. An update of the library must not stop a service whose role may not change
// them. So if the tables work as they are, it only logs its error.
func Migrate(ctx context.Context, kind tables.Dialect, db *sql.DB, config tables.Config) error {
	d := dialectOf(kind, config.Log())
	sharding, err := findSharding(ctx, kind, db, config)
	if err != nil {
		return err
	}
	if sharding != nil {
		return migrateSharded(ctx, d, db, config.Schema)
	}
	if config.RequireLatest {
		return d.migrate(ctx, db, config.Schema)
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
	err = d.migrate(attempt, db, config.Schema)
	if err == nil || !tablesWork() {
		return err
	}
	config.Log().ErrorContext(ctx, "idempotency: tables were not updated, but still work; run Migrate as their owner", "schema", withoutDot(quoted), "err", err)
	return nil
}

// MigrateParking creates the tables of parking beside the others.
func MigrateParking(ctx context.Context, t *tables.Tables) error {
	return t.Access(func(db *sql.DB) error { return dialectOf(t.Dialect, t.Log(ctx)).migrateParking(ctx, db, t.Schema) })
}

// Steps returns the migrations in a folder of this package, in order.
func Steps(folder, schema string) []string {
	files, _ := fs.Glob(folders, folder+"/*.sql")
	steps := make([]string, len(files))
	for i, file := range files {
		text, _ := folders.ReadFile(file)
		steps[i] = tables.In(schema)(string(text))
	}
	return steps
}

// Version returns the version of the tables as it is now. Without tables, it returns 0.
func Version(ctx context.Context, t *tables.Tables, db *sql.DB) (int, error) {
	return dialectOf(t.Dialect, t.Log(ctx)).version(ctx, db, t.Schema)
}

func withoutDot(quoted string) string { return strings.TrimSuffix(quoted, ".") }

// pause waits for half a second, or until ctx ends.
func pause(ctx context.Context) error {
	wait.Sleep(ctx, 500*time.Millisecond)
	return ctx.Err()
}
