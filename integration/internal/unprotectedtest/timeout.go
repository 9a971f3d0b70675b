package unprotectedtest

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// This file has the scenarios of handlers that return nil after a deadline.

const (
	threeRows     = "select 1 union all select 2 union all select 3"
	onAnotherPool = "optional query on another pool"
)

// lateStep is what a handler does after it has written one label. On the first delivery, the Timeout
// expires during mail, which takes no context and succeeds.
type lateStep func(ctx context.Context, mail func())

func testTimeout(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := open(t, d)
		harmless, costly := db.lateSteps(t, open(t, d).Pool)

		deliver := func(step lateStep) (runs int) {
			return db.process(t, true, func(ctx context.Context, callAPI func(context.Context)) {
				require.NoError(t, db.write(ctx))
				step(ctx, func() { callAPI(context.WithoutCancel(ctx)) })
			})
		}

		for name, step := range harmless {
			runs := deliver(step)
			require.Equal(t, 1, db.takeLabels(t), name)

			// Which pool refused a query only shows in the stores' mutexes. If another test's thread is
			// descheduled while it holds one, the middleware reruns the handler to be safe.
			if name == onAnotherPool && runs > 1 {
				runs = deliver(step)
				require.Equal(t, 1, db.takeLabels(t), name)
			}
			require.Equal(t, 1, runs, name)
		}
		for name, step := range costly {
			require.Equal(t, 2, deliver(step), name)
			require.Equal(t, 2, db.takeLabels(t), name)
		}
	})
}

// lateSteps returns the steps that lose nothing of ours and write nothing, and those that write a
// second label unless the Timeout gets in their way. They all swallow their errors.
func (db database) lateSteps(t *testing.T, otherPool *sql.DB) (harmless, costly map[string]lateStep) {
	harmless = map[string]lateStep{
		"deferred cancel": func(ctx context.Context, mail func()) {
			_, cancel := context.WithTimeout(ctx, time.Hour)
			defer cancel()
			mail()
		},
		"errgroup": func(ctx context.Context, mail func()) {
			group, _ := errgroup.WithContext(ctx)
			group.Go(func() error { mail(); return nil })
			_ = group.Wait()
		},
		"optional call": func(ctx context.Context, mail func()) {
			mail()
			slowCall(ctx)
			require.Error(t, ctx.Err())
		},
		onAnotherPool: func(ctx context.Context, mail func()) {
			mail()
			_, err := otherPool.ExecContext(ctx, read)
			require.ErrorIs(t, err, ctx.Err())
		},
		"shorter timeout of an optional query": func(ctx context.Context, mail func()) {
			optional, cancel := context.WithTimeout(ctx, 0)
			defer cancel()
			require.Error(t, db.exec(optional, read))
			mail()
		},
		"transaction that only reads": func(ctx context.Context, mail func()) {
			_ = db.inTx(ctx, func(exec execFunc) error { defer mail(); return exec(ctx, read) })
		},
		"transaction that changes no row": func(ctx context.Context, mail func()) {
			_ = db.inTx(ctx, func(exec execFunc) error { defer mail(); return exec(ctx, "delete from effect where 1 = 0") })
		},
		"rejected statement without the deadline": func(ctx context.Context, mail func()) {
			mail()
			ctx = context.WithoutCancel(ctx)
			require.Error(t, db.inTx(ctx, func(exec execFunc) error { return exec(ctx, "select missing from effect") }))
		},
	}

	costly = map[string]lateStep{
		"write": func(ctx context.Context, mail func()) { mail(); _ = db.write(ctx) },
		"read before a detached write": func(ctx context.Context, mail func()) {
			mail()
			_ = db.exec(ctx, read)
			_ = db.write(context.WithoutCancel(ctx))
		},
		"write with a value in its context": func(ctx context.Context, mail func()) {
			type traceKey struct{}
			mail()
			_ = db.write(context.WithValue(ctx, traceKey{}, 1))
		},
		"transaction that begins too late": func(ctx context.Context, mail func()) {
			mail()
			_ = db.inTx(ctx, func(exec execFunc) error { return exec(ctx, dbtest.WriteLabel) })
		},
		"write in a detached transaction": func(ctx context.Context, mail func()) {
			_ = db.inTx(context.WithoutCancel(ctx), func(exec execFunc) error { mail(); return exec(ctx, dbtest.WriteLabel) })
		},
	}
	for name, use := range db.waysToUseAContext() {
		costly[name] = func(ctx context.Context, mail func()) {
			mail()
			if use(ctx) == nil {
				_ = db.write(context.WithoutCancel(ctx))
			}
		}
	}

	if _, ok := db.store.(*postgres.Store); ok {
		db.addPgxSteps(t, harmless, costly)
	} else {
		db.addSQLSteps(t, otherPool, harmless, costly)
	}
	return harmless, costly
}

func (db database) addPgxSteps(t *testing.T, harmless, costly map[string]lateStep) {
	pool := db.store.(*postgres.Store).DB()

	harmless["loop over rows"] = func(ctx context.Context, mail func()) {
		rows, _ := pool.Query(ctx, threeRows)
		mail()
		numbers, err := pgx.CollectRows(rows, pgx.RowTo[int])
		require.NoError(t, err)
		require.Len(t, numbers, 3)
	}

	maps.Copy(costly, map[string]lateStep{
		"CopyFrom": func(ctx context.Context, mail func()) {
			mail()
			_, _ = pool.CopyFrom(ctx, pgx.Identifier{"effect"}, []string{"name"}, pgx.CopyFromRows([][]any{{"label"}}))
		},
		"write with a derived context": func(ctx context.Context, mail func()) {
			ctx, cancel := context.WithTimeout(ctx, time.Hour)
			defer cancel()
			mail()
			_ = db.write(ctx)
		},
		"nested transaction": func(ctx context.Context, mail func()) {
			tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
			require.NoError(t, err)
			mail()
			_ = pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return dbtest.ErrorOf(tx.Exec(ctx, dbtest.WriteLabel)) })
		},
	})
}

func (db database) addSQLSteps(t *testing.T, otherPool *sql.DB, harmless, costly map[string]lateStep) {
	type queryFunc func(ctx context.Context, text string, args ...any) (*sql.Rows, error)

	// readRows mails after the second row, or the first if that's all it wants. It reads
	// up to limit rows, and ignores the rows' Err.
	readRows := func(ctx context.Context, query queryFunc, text string, limit int, mail func()) (count int) {
		rows, err := query(ctx, text) //nolint:rowserrcheck // The handler is careless.
		require.NoError(t, err)
		defer func() { _ = rows.Close() }()

		for count < limit && rows.Next() {
			if count++; count == min(2, limit) {
				mail()
			}
		}
		return count
	}
	writeAfterLoop := func(ctx context.Context, query queryFunc, mail func()) {
		if readRows(ctx, query, threeRows, 4, mail) == 3 {
			_ = db.write(context.WithoutCancel(ctx))
		}
	}

	maps.Copy(harmless, map[string]lateStep{
		"first of several rows": func(ctx context.Context, mail func()) {
			readRows(ctx, db.DB().QueryContext, threeRows, 1, mail)
		},
		"unread rows with a later deadline of their own": func(ctx context.Context, mail func()) {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), handlerTimeout+time.Second)
			defer cancel()
			readRows(ctx, db.DB().QueryContext, threeRows, 2, mail)
		},
		"optional query in another pool's transaction": func(ctx context.Context, mail func()) {
			tx, err := otherPool.BeginTx(context.WithoutCancel(ctx), nil)
			require.NoError(t, err)
			defer func() { _ = tx.Rollback() }()
			mail()
			require.Error(t, dbtest.ErrorOf(tx.ExecContext(ctx, read)))
		},
		"only row with a derived context": func(ctx context.Context, mail func()) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			readRows(ctx, db.DB().QueryContext, read, 1, mail)
		},
	})

	maps.Copy(costly, map[string]lateStep{
		"loop over rows": func(ctx context.Context, mail func()) {
			writeAfterLoop(ctx, db.DB().QueryContext, mail)
		},
		"loop with a derived context": func(ctx context.Context, mail func()) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			writeAfterLoop(ctx, db.DB().QueryContext, mail)
		},
		"loop in a transaction": func(ctx context.Context, mail func()) {
			tx, err := db.DB().BeginTx(ctx, nil)
			require.NoError(t, err)
			writeAfterLoop(context.WithoutCancel(ctx), tx.QueryContext, mail)
			_ = tx.Commit()
		},
		"commit that comes too late": func(ctx context.Context, mail func()) {
			_ = db.inTx(ctx, func(exec execFunc) error { defer mail(); return exec(ctx, dbtest.WriteLabel) })
		},
	})
}

// The drivers end the transaction to cancel a query, so the handler's next statement or the commit
// fails with an error that says nothing of the cause.
func testOwnTimeoutIsNamed(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	for name, goOn := range map[string]handlerFunc{"write": db.write, "commit": func(context.Context) error { return nil }} {
		var failure error
		idem, err := idempotency.New(db.store,
			idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithMaxHold(time.Millisecond),
			idempotency.WithLogger(watermill.NopLogger{}),
			idempotency.WithObservers(func(_ context.Context, r idempotency.Result) { failure = errors.Join(failure, r.Err) }))
		require.NoError(t, err)

		_, _ = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			optional, cancel := context.WithTimeout(msg.Context(), cancelAfter)
			defer cancel()
			_ = db.slowQuery(optional)
			return nil, goOn(msg.Context())
		})(message.NewMessage(name, nil))

		require.ErrorContains(t, failure, "ran past its context's deadline", name)
		require.ErrorContains(t, failure, "raise that timeout", name)
	}
}
