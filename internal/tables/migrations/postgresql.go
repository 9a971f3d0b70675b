package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type postgreSQL struct{ log *slog.Logger }

func (postgreSQL) record(_ Set, _, to int) string {
	return fmt.Sprintf("comment on table {table} is '"+versionComment+"'", to)
}

// migrate implements [dialect].
func (d postgreSQL) migrate(ctx context.Context, db *sql.DB, set Set, schema string, steps []step) error {
	table, version := set.Table, latest(steps)
	p, err := choose(ctx, db, schema, table)
	if err != nil {
		return err
	}
	if p.hidden != "" {
		d.log.WarnContext(ctx, "idempotency: a new table will hide one further on in the search path; if this service used that one, name its schema with WithSchema",
			"table", table, "new", p.name, "hidden", p.hidden)
	}
	for {
		s, err := lookUp(ctx, db, p.name, set)
		if err != nil {
			return err
		}
		if s.isUpToDate(version) {
			// A comment on the table records which schemas of the search path are missing. Often only the role that migrates may write it,
			// so it is written here. The error is ignored, because [keepPlace] tries again when the store opens, and logs a failure.
			_ = p.note(ctx, db, s.schema+table)
			return nil
		}
		lock, err := lockMigration(ctx, db, s.schema)
		if err != nil {
			return err
		}
		// Another instance may have been faster.
		if s, err = lookUp(ctx, lock, p.name, set); err == nil && !s.isUpToDate(version) {
			err = takeStep(ctx, db, lock, s, steps)
		}
		_ = lock.Rollback()
		if sqlstate.Of(err) == sqlstate.LockNotAvailable {
			err = pause(ctx)
		}
		if err != nil {
			return err
		}
	}
}

// takeStep runs the next migration while consumers keep working. Only index builds need a second connection.
func takeStep(ctx context.Context, db *sql.DB, lock *sql.Tx, s state, steps []step) error {
	// The lock must outlive a long index build. Besides, the last query keeps its snapshot until there is another statement.
	if _, err := lock.ExecContext(ctx, disableTimeouts); err != nil {
		return err
	}
	next, inSchema := slices.IndexFunc(steps, func(c step) bool { return c.version > s.version }), tables.In(s.schema)
	switch {
	case !s.exists:
		return create(ctx, lock, s, steps)
	case next < 0:
		return buildIndexes(ctx, db, "reindex index concurrently "+s.invalidIndex)
	case steps[next].isConcurrent():
		return buildIndexes(ctx, db, inSchema(steps[next].text))
	}
	// Events queue behind a statement that waits for its lock, so the migration gives up soon and tries again later.
	if _, err := lock.ExecContext(ctx, "set local lock_timeout = '500ms'; "+inSchema(steps[next].text)); err != nil {
		return err
	}
	return lock.Commit()
}

const (
	// timeouts are settings that roles of services often have. Some versions of PostgreSQL lack some of them.
	timeouts = `from pg_settings where name in
		('statement_timeout', 'lock_timeout', 'transaction_timeout', 'idle_in_transaction_session_timeout', 'idle_session_timeout')`

	disableTimeouts = "select set_config(name, '0', true) " + timeouts
)

// withoutTimeouts lends a session that has no timeouts meanwhile.
func withoutTimeouts(ctx context.Context, db *sql.DB, do func(conn *sql.Conn) error) error {
	conn, err := conns.Acquire(ctx, nil, db.Conn)
	if err != nil {
		return fmt.Errorf("changing the tables takes two connections at once: %w", err)
	}
	defer func() { _ = conn.Close() }()
	var restore string
	err = conn.QueryRowContext(ctx, "select string_agg(format('set %s = %L', name, current_setting(name)), '; ') "+timeouts).Scan(&restore)
	if err == nil {
		_, err = conn.ExecContext(ctx, "select set_config(name, '0', false) "+timeouts)
	}
	if err == nil {
		err = do(conn)
	}
	if _, restoreErr := conn.ExecContext(context.WithoutCancel(ctx), restore); restoreErr != nil {
		drivers.Discard(conn)
	}
	return err
}

// lockMigration lets one instance migrate at a time, until the transaction ends. A session that waits for a lock has a
// snapshot, and a concurrent index build waits for old snapshots. So this polls, and holds nothing in between.
func lockMigration(ctx context.Context, db *sql.DB, schema string) (*sql.Tx, error) {
	for {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return nil, err
		}
		var isLocked bool
		// Older versions of bun's pgdriver refuse a level in BeginTx.
		if _, err = tx.ExecContext(ctx, "set transaction isolation level read committed"); err == nil {
			err = tx.QueryRowContext(ctx, "select pg_try_advisory_xact_lock(hashtextextended($1, 0))", schema+"idempotency").Scan(&isLocked)
		}
		if err == nil && isLocked {
			return tx, nil
		}
		if err = errors.Join(err, tx.Rollback()); err != nil {
			return nil, err
		}
		if err := pause(ctx); err != nil {
			return nil, err
		}
	}
}

// create takes all steps in one transaction. Nobody uses the tables yet, so indexes need no concurrent build.
func create(ctx context.Context, tx *sql.Tx, s state, steps []step) error {
	// Even "if not exists" needs the privilege to create.
	if !s.schemaExists {
		if _, err := tx.ExecContext(ctx, "create schema "+withoutDot(s.schema)); err != nil {
			return err
		}
	}
	for _, step := range steps {
		if _, err := tx.ExecContext(ctx, tables.In(s.schema)(step.onEmpty)); err != nil {
			return err
		}
	}
	return tx.Commit()
}

// buildIndexes executes statements that cannot be in a transaction. They wait without blocking consumers.
func buildIndexes(ctx context.Context, db *sql.DB, step string) error {
	return withoutTimeouts(ctx, db, func(conn *sql.Conn) error {
		for statement := range strings.SplitSeq(strings.TrimSpace(step), ";\n") {
			if _, err := conn.ExecContext(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	})
}
