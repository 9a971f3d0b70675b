package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// durability says whether a transaction has to survive a crash or failover of the database.
type durability int

const (
	// durable transactions don't return until their commit is safe.
	durable durability = iota

	// mayBeLost transactions needn't wait for that, because losing one only leads to a duplicate.
	mayBeLost
)

// errRestartTx tells [Table.transact] to roll back and start over, because rows changed between
// reading and locking them.
var errRestartTx = errors.New("the parked events were modified concurrently")

// transact runs do in a transaction, on a connection that counts against limit unless limit is nil.
// It may call do several times. If it fails, the connection is discarded; see
// [tables.Tables.WithConn].
func (t *Table) transact(ctx context.Context, limit conns.Limit, d durability, do func(conn tables.Conn) error) error {
	dialect := t.tables.Dialect
	if t.isPostgreSQL() {
		dialect = indexScanDialect{durability: d}
	}

	return t.tables.WithConn(ctx, limit, func(conn *sql.Conn) error {
		commitBegan, err := t.runAndCommit(ctx, dialect, conn, do)
		if err != nil {
			return err
		}
		if d == mayBeLost {
			return nil
		}

		return dialect.AwaitDurable(ctx, commitBegan, func(ctx context.Context, statement string) (int64, error) {
			return tables.Affected(conn.ExecContext(ctx, statement))
		})
	})
}

// runAndCommit repeats the transaction until it commits or fails for good, and returns the time at
// which COMMIT was sent.
func (t *Table) runAndCommit(
	ctx context.Context, dialect tables.Dialect, conn *sql.Conn, do func(conn tables.Conn) error,
) (time.Time, error) {
	var commitBegan time.Time
	body := func() error {
		err := do(t.tables.On(conn))
		commitBegan = time.Now()
		return err
	}

	for {
		err := tables.RetryWhileBusy(ctx, func() error {
			return tables.InTx(ctx, dialect, conn, body)
		})
		if !shouldRestart(err) {
			return commitBegan, err
		}
	}
}

// shouldRestart reports whether a transaction that ended with err should run again. Deadlocks are
// expected on MySQL, which reports one when two transactions wait for a claim that's then rolled
// back.
func shouldRestart(err error) bool {
	code, _ := drivers.MySQLCode(err)
	return code == sqlstate.Deadlock || errors.Is(err, errRestartTx)
}

// readOnly runs queries that take no locks. Only PostgreSQL needs a transaction for them, to scope
// the planner settings of [indexScanDialect].
func (t *Table) readOnly(ctx context.Context, do func(conn tables.Conn) error) error {
	var unlimited conns.Limit

	if t.isPostgreSQL() {
		return t.transact(ctx, unlimited, mayBeLost, do)
	}

	return t.tables.WithConn(ctx, unlimited, func(sqlConn *sql.Conn) error {
		conn := t.tables.On(sqlConn)
		return conn.Unlimited(ctx, func() error {
			return tables.RetryWhileBusy(ctx, func() error { return do(conn) })
		})
	})
}
