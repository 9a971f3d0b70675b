package sqlstore

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// Migrate creates the tables or brings them up to date. Call it at every start, in any number of instances. Tables that are
// up to date are only read, so a role without the privilege to create is enough then. Consumers continue meanwhile.
//
// If the tables of an earlier release cannot be updated, Migrate logs why and returns nil, because the store works on them. It gives
// up after half of the time that ctx has left. See [RequireLatest].
//
// If a migration is interrupted, the next start completes it. On PostgreSQL, the notes on Migrate of package postgres apply.
//
// Atlas and bun's AutoMigrator drop tables that have no model. The [guide] shows how to keep them away.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/orms.md
func Migrate(ctx context.Context, db *sql.DB, d Dialect, opts ...Option) error {
	if err := migrations.Migrate(ctx, d.tables, db, configOf(opts)); err != nil {
		return fmt.Errorf("sqlstore: Migrate: %w", err)
	}
	return nil
}

// WriteMigrations adds a migration to dir, which is the folder of your migration tool. The migration creates the tables of the store
// and of package parking, and those of [WithOutboxMigration]. Apply it with your tool, and call [New] in place of [Open].
//
// The notes on WriteMigrations of package postgres apply to each dialect. On Vitess, use [Migrate] instead. The file for an outbox
// needs MySQL 8.0.13.
func WriteMigrations(dir string, d Dialect, opts ...Option) error {
	if err := migrations.WriteAll(dir, d.tables, configOf(opts)); err != nil {
		return fmt.Errorf("sqlstore: WriteMigrations: %w", err)
	}
	return nil
}
