package unprotectedtest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// RunCanceledStatements checks what commits, and who gets the blame, when a statement's context
// ends. Each driver watches the context in its own way, and most close the connection to cancel.
func RunCanceledStatements(t *testing.T, drivers dbtest.Drivers) {
	drivers.RunEach(t, dbtest.Scenarios{
		"ByAnErrgroup":        testCanceledByAnErrgroup,
		"ByAShutdown":         testSwallowedCancellation,
		"ByATimeout":          testTimeout,
		"AfterTheStatements":  testSlowCallAfterStatements,
		"ByASwallowedTimeout": testRetriesLimitSwallowedQueryTimeouts,
	})
	drivers.Run(t, dbtest.Scenarios{"OnEveryRun": testRetriesLimitInterruptedRuns})
	drivers.Only("PostgreSQL MySQL").RunEach(t, dbtest.Scenarios{
		"ByAnOutage":        testCanceledByAnOutage,
		"ByTheirOwnTimeout": testOwnTimeoutIsNamed,
	})
	drivers.Only("pgxpool").Run(t, dbtest.Scenarios{"BeforeAnOutage": testCanceledBeforeAnOutage})
}

// cancelAfter usually falls in the middle of [database.slowQuery]. The tests also pass if a slow
// machine cancels the query before it's sent.
const cancelAfter = 50 * time.Millisecond

// slowQuery keeps the connection busy until ctx ends. Each query is short, because MySQL holds
// the claim's lock until an abandoned query has finished.
func (db database) slowQuery(ctx context.Context) error {
	query := "with recursive n(i) as (select 1 union all select i + 1 from n where i < 1e6) select count(*) from n"
	switch {
	case db.Is("PostgreSQL"):
		query = "select pg_sleep(0.3)"
	case db.Is("MySQL"):
		query = "select sleep(0.3)"
	}

	for {
		if err := db.exec(ctx, query); err != nil {
			return err
		}
	}
}

// failBeside runs the queries in an errgroup in which another goroutine fails with cause.
func failBeside(ctx context.Context, cause error, queries ...handlerFunc) error {
	group, ctx := errgroup.WithContext(ctx)
	for _, query := range queries {
		group.Go(func() error { return query(ctx) })
	}
	group.Go(func() error {
		<-time.After(cancelAfter)
		return cause
	})
	return group.Wait()
}

// deliverFailingOnce delivers an event whose handler writes a row, and then calls fail on its first run.
// There are no retries, so the event succeeds only if the handler doesn't get the blame.
func (db database) deliverFailingOnce(t *testing.T, fail handlerFunc) error {
	idem, err := idempotency.New(db.store,
		idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)

	runs := 0
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		runs++
		if err := db.write(msg.Context()); err != nil || runs > 1 {
			return nil, err
		}
		return nil, fail(msg.Context())
	})
	return dbtest.ErrorOf(handle(message.NewMessage(watermill.NewUUID(), nil)))
}

func testCanceledByAnErrgroup(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	handlers := map[string]handlerFunc{
		"plain error": func(ctx context.Context) error {
			return failBeside(ctx, errPaper, db.slowQuery)
		},
		"permanent error": func(ctx context.Context) error {
			return failBeside(ctx, idempotency.Permanent(errPaper), db.slowQuery)
		},
		"error that isn't wrapped": func(ctx context.Context) error {
			return errors.New(failBeside(ctx, errPaper, db.slowQuery).Error())
		},
		"another service's timeout": func(ctx context.Context) error {
			return failBeside(ctx, fmt.Errorf("%w: %w", errPaper, context.DeadlineExceeded), db.slowQuery)
		},
		"several queries": func(ctx context.Context) error {
			return failBeside(ctx, errPaper, db.slowQuery, db.slowQuery, db.slowQuery)
		},
		"query with a timeout that hasn't passed": func(ctx context.Context) error {
			return failBeside(ctx, errPaper, func(ctx context.Context) error {
				ctx, cancel := context.WithTimeout(ctx, time.Hour)
				defer cancel()
				return db.slowQuery(ctx)
			})
		},
		"query in a repository's transaction": func(ctx context.Context) error {
			return failBeside(ctx, errPaper, func(ctx context.Context) error {
				return db.inTx(ctx, func(exec execFunc) error {
					return database{Subject: db.Subject, exec: exec}.slowQuery(ctx)
				})
			})
		},
	}
	if d == dbtest.PGXPool {
		handlers["after a deferred Rollback"] = func(ctx context.Context) error {
			tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
			require.NoError(t, err)
			require.NoError(t, pgx.BeginFunc(ctx, tx, func(pgx.Tx) error { return nil }))
			return failBeside(ctx, errPaper, db.slowQuery)
		}
	}

	for name, fail := range handlers {
		require.ErrorContains(t, db.deliverFailingOnce(t, fail), errPaper.Error(), name)
	}
	dbtest.RequireEffects(t, db.Backend, map[string]int{})
}

// An outage makes an errgroup cancel its other queries too, which must not shift the blame to the handler.
func testCanceledByAnOutage(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	disconnect := "select pg_terminate_backend(pg_backend_pid())"
	if d.Is("MySQL") {
		disconnect = "kill connection_id()"
	}

	err := db.deliverFailingOnce(t, func(ctx context.Context) error {
		group, ctx := errgroup.WithContext(ctx)
		group.Go(func() error { return db.exec(ctx, disconnect) })
		group.Go(func() error {
			<-ctx.Done()
			return db.exec(ctx, read)
		})
		return errors.New(group.Wait().Error())
	})

	require.NoError(t, err)
	dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 1})
}

// pgx keeps its connection if a statement is canceled before it's sent, so the handler can carry on.
func testCanceledBeforeAnOutage(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	err := db.deliverFailingOnce(t, func(ctx context.Context) error {
		canceled, cancel := context.WithCancelCause(ctx)
		cancel(errPaper)
		require.Error(t, db.exec(canceled, read))
		require.NoError(t, db.exec(ctx, read))

		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		require.NoError(t, err)
		require.NoError(t, tx.Conn().PgConn().Conn().Close())
		return db.exec(ctx, read)
	})

	require.NoError(t, err)
	dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 1})
}
