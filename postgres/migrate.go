package postgres

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// Migrate creates the tables or brings them up to date. Call it at every start, in any number of instances. Tables that are
// up to date are only read, so a role without the privilege to create is enough then. Consumers continue meanwhile.
//
// If the tables of an earlier release cannot be updated, Migrate logs why and returns nil, because the store works on them. It gives
// up after half of the time that ctx has left. See [RequireLatest].
//
// Only one instance migrates at a time, and it delays the events of the others by half a second at most. The role's timeouts do not
// end a migration. If a migration is interrupted, the next start completes it.
//
// Atlas and bun's AutoMigrator drop tables that have no model. The [guide] shows how to keep them away.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/orms.md
func Migrate(ctx context.Context, pool *pgxpool.Pool, opts ...Option) error {
	err := access(pool)(func(db *sql.DB) error {
		return migrations.Migrate(ctx, tables.PostgreSQL{}, db, configOf(opts))
	})
	if err != nil {
		return fmt.Errorf("postgres: Migrate: %w", err)
	}
	return nil
}

// WriteMigrations adds a migration to dir, which is the folder of your migration tool. The migration creates the tables
// of the store and of package parking, and those of [WithOutboxMigration]. Apply it with your tool, and call [New] in place of [Open].
// The command "idempotency write-migrations" does the same.
//
// The file follows the names and numbers in dir. If dir is empty or missing, the file is named by the present time, in a form that
// golang-migrate and goose read. Your later files must then have higher numbers. The file also works on tables that Open has
// created. On the way down, it keeps the tables. For another tool, such as Atlas or Flyway, WriteMigrations logs what is left to do.
//
// Run WriteMigrations again when you update this library. It writes only the steps that are in no file that your tool reads, so you may
// rename or merge the files. Without [WithSchema], the tables are created in the first schema of your tool's search path.
//
// Keep your files out of subfolders, or their steps are written again. A formatter must keep the comments that begin with +goose.
// If sqlc reads dir, set omit_unused_structs, or it generates models for these tables.
//
// Your tool must not split the file at each semicolon, as golang-migrate does with x-multi-statement. If one of your migrations comes
// from pg_dump, it empties the search path, so name the schema with WithSchema.
func WriteMigrations(dir string, opts ...Option) error {
	if err := migrations.WriteAll(dir, tables.PostgreSQL{}, configOf(opts)); err != nil {
		return fmt.Errorf("postgres: WriteMigrations: %w", err)
	}
	return nil
}
