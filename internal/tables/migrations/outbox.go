package migrations

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// MigrateOutbox creates or updates the outbox s and the tables that go with it.
func (s Set) MigrateOutbox(
	ctx context.Context, dialect tables.Dialect, db *sql.DB, config tables.Config, hasDelays bool,
) error {
	if err := s.Migrate(ctx, dialect, db, config); err != nil {
		return err
	}

	// On PostgreSQL, the outbox isn't always in the first schema of the search path.
	schemaPrefix, err := backendFor(dialect, config.Log()).resolveSchema(ctx, db, s, config.Schema)
	if err != nil {
		return err
	}
	config.Schema = tables.Unquote(schemaPrefix)

	if err := s.checkAsideVindex(ctx, db, schemaPrefix); err != nil {
		return err
	}
	if err := s.Aside().Migrate(ctx, dialect, db, config); err != nil || !hasDelays {
		return err
	}
	return s.Delayed().Migrate(ctx, dialect, db, config)
}

// CheckAside returns an error if messages couldn't be set aside from the outbox s, so that nobody has
// to find that out during an incident. Forwarding needs no privileges on that table, and the metrics
// report it if they're missing.
func (s Set) CheckAside(ctx context.Context, dialect tables.Dialect, db *sql.DB, schemaPrefix string) error {
	if err := s.checkAsideVindex(ctx, db, schemaPrefix); err != nil {
		return err
	}

	aside := s.Aside()
	version, err := backendFor(dialect, nil).version(ctx, db, aside, schemaPrefix)
	switch {
	case version > 0, isDeniedOnMySQL(err):
		return nil
	case err != nil:
		return err
	default:
		return fmt.Errorf("%w: table %s%s does not exist, and the outbox needs it to set messages aside; %s",
			idempotency.ErrSetup, schemaPrefix, aside.Table, aside.migrateAdvice())
	}
}

// checkAsideVindex verifies that a message stays on its shard when it's set aside. A move between
// shards would take two commits, and a failure between them could lose the message.
func (s Set) checkAsideVindex(ctx context.Context, db *sql.DB, schemaPrefix string) error {
	if !s.IsSharded {
		return nil
	}

	want, err := readVindex(ctx, db, schemaPrefix+s.Table)
	if err != nil {
		return err
	}
	got, err := readVindex(ctx, db, schemaPrefix+s.Aside().Table)
	if err != nil || got == want {
		return err
	}

	return fmt.Errorf("%w: in sharded keyspace %s, %s needs the same vindex as %s; "+
		"update the VSchema (see docs/guides/vitess.md#outbox-on-vitess)",
		idempotency.ErrSetup, withoutDot(schemaPrefix), s.Aside().Table, s.Table)
}
