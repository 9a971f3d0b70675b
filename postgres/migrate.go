package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// Migrate creates the tables or brings them up to date. Call it at every start, in any number of instances. Tables that are
// up to date are only read, so a role without the privilege to create is enough then. Consumers go on meanwhile.
//
// If the tables of an earlier release cannot be updated, Migrate logs why and returns nil, because the store works on them. It gives
// up after half of the time that ctx has left. See [RequireLatest].
//
// Only one instance migrates at a time, and it delays the events of the others by half a second at most. The role's timeouts do not
// end a migration. If a migration is interrupted, the next start completes it.
func Migrate(ctx context.Context, pool *pgxpool.Pool, opts ...Option) error {
	err := access(pool)(func(db *sql.DB) error {
		return migrations.Migrate(ctx, tables.PostgreSQL{}, db, configOf(opts))
	})
	if err != nil {
		return fmt.Errorf("postgres: Migrate: %w", err)
	}
	return nil
}

// WriteMigrations writes what [Migrate] does as SQL files for goose, atlas or psql. It creates dir if it does not exist. The
// files are named by the present time, so they follow the migrations that are in dir. Run it again when you update this
// library: it skips the steps that dir has. Without [WithSchema], the files create the tables in the first schema of the search
// path.
func WriteMigrations(dir string, opts ...Option) error {
	prefix := ""
	if schema := configOf(opts).Schema; schema != "" {
		prefix = pgx.Identifier{schema}.Sanitize() + "."
	}
	steps, err := migrations.Store.Steps(tables.PostgreSQL{}, prefix)
	if err != nil {
		return fmt.Errorf("postgres: WriteMigrations: %w", err)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil { //nolint:gosec // others may read it
		return fmt.Errorf("postgres: WriteMigrations: %w", err)
	}
	now := time.Now().UTC()
	for i, step := range steps {
		name := fmt.Sprintf("_idempotency_%d.sql", i+1)
		found, err := filepath.Glob(filepath.Join(dir, "*"+name))
		if err == nil && len(found) == 0 {
			number := now.Add(time.Duration(i) * time.Second).Format("20060102150405")
			err = os.WriteFile(filepath.Join(dir, number+name), []byte(step), 0o644) //nolint:gosec // others may read it
		}
		if err != nil {
			return fmt.Errorf("postgres: WriteMigrations: %w", err)
		}
	}
	return nil
}
