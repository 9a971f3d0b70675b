package unprotectedtest

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// This file has the scenarios of handlers that return nil after their context has ended. They run
// on a simulated clock.

const firstRunAndRetries = 4

// handlerTimeout lets a shutdown's grace period end first.
const handlerTimeout = 2 * limits.ShutdownGrace

// slowCall outlasts the handler's context, unless it's given that context.
func slowCall(ctx context.Context) {
	select {
	case <-ctx.Done():
	case <-time.After(2 * handlerTimeout):
	}
}

// slowHandler writes two labels and swallows the errors. It also calls a slow API, and on the first
// delivery its context ends during that call.
type slowHandler func(ctx context.Context, write, callAPI func(ctx context.Context))

// interruptedHandlers lose a write or a call when their context ends.
var interruptedHandlers = map[string]slowHandler{
	"second write is refused": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		callAPI(ctx)
		write(ctx)
	},
	"every write is refused": func(ctx context.Context, write, callAPI func(context.Context)) {
		callAPI(ctx)
		write(ctx)
		write(ctx)
	},
	"only the call is detached": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		callAPI(context.WithoutCancel(ctx))
		write(ctx)
	},
	"timeout for the whole handler": func(ctx context.Context, write, callAPI func(context.Context)) {
		ctx, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		write(ctx)
		callAPI(ctx)
		write(ctx)
	},
	"timeout for one write": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		callAPI(context.WithoutCancel(ctx))
		ctx, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		write(ctx)
	},
	"only the last write is detached": func(ctx context.Context, write, callAPI func(context.Context)) {
		callAPI(ctx)
		write(ctx)
		write(context.WithoutCancel(ctx))
	},
	"second write is skipped": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		callAPI(context.WithoutCancel(ctx))
		if ctx.Err() == nil {
			write(ctx)
		}
	},
	"call comes last": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		write(ctx)
		callAPI(ctx)
	},
	"only the writes are detached": func(ctx context.Context, write, callAPI func(context.Context)) {
		limited, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		write(context.WithoutCancel(ctx))
		callAPI(limited)
		write(context.WithoutCancel(ctx))
	},
}

// finishingHandlers never find out that their context has ended, so they do all of their work.
var finishingHandlers = map[string]slowHandler{
	"everything is detached": func(ctx context.Context, write, callAPI func(context.Context)) {
		ctx = context.WithoutCancel(ctx)
		write(ctx)
		callAPI(ctx)
		write(ctx)
	},
	"detached with a new timeout": func(ctx context.Context, write, callAPI func(context.Context)) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Hour)
		defer cancel()
		write(ctx)
		callAPI(ctx)
		write(ctx)
	},
	"detached from the call on": func(ctx context.Context, write, callAPI func(context.Context)) {
		write(ctx)
		callAPI(context.WithoutCancel(ctx))
		write(context.WithoutCancel(ctx))
	},
	"timeout for each write before the call": func(ctx context.Context, write, callAPI func(context.Context)) {
		for range 2 {
			limited, cancel := context.WithTimeout(ctx, time.Second)
			write(limited)
			cancel()
		}
		callAPI(context.WithoutCancel(ctx))
	},
}

// oneMessage is a subscriber that delivers its message once, and cancels it at a shutdown.
type oneMessage struct{ msg *message.Message }

func (s oneMessage) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message, 1)
	s.msg.SetContext(ctx)
	messages <- s.msg

	// A router that closes while its handler runs holds a mutex, which can stop the simulated clock.
	context.AfterFunc(ctx, func() {
		select {
		case <-s.msg.Acked():
		case <-s.msg.Nacked():
		}
		close(messages)
	})
	return messages, nil
}

func (oneMessage) Close() error { return nil }

// runInstance runs a router with a Timeout until it has acked or nacked an event. It returns the
// error that reached the outermost middleware.
func (db database) runInstance(
	t *testing.T, eventID string, timeout time.Duration, handle func(ctx context.Context, shutDown func()),
) (isAcked bool, failure error) {
	idem, err := idempotency.New(db.store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{CloseTimeout: time.Hour}, nil)
	require.NoError(t, err)
	running, shutDown := context.WithCancel(t.Context())
	defer shutDown()

	msg := message.NewMessage(eventID, nil)
	router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, failure = next(msg)
			return nil, failure
		}
	}, middleware.Timeout(timeout))
	router.AddConsumerHandler("label", "orders", oneMessage{msg}, func(msg *message.Message) error {
		handle(msg.Context(), shutDown)
		return nil
	})
	idem.Install(router)

	stopped := make(chan error)
	go func() { stopped <- router.Run(running) }()
	select {
	case <-msg.Acked():
		isAcked = true
	case <-msg.Nacked():
	}
	shutDown()
	require.NoError(t, <-stopped)
	return isAcked, failure
}

// process gives an event to one instance after another until it's acked. The context of the
// handler's first run ends during callAPI. It returns how often the handler ran.
func (db database) process(t *testing.T, isTimeout bool, handle func(ctx context.Context, callAPI func(context.Context))) (runs int) {
	eventID := watermill.NewUUID()
	run := func(ctx context.Context, shutDown func()) {
		runs++
		handle(ctx, func(ctx context.Context) {
			if runs > 1 {
				return
			}
			if !isTimeout {
				shutDown()
			}
			slowCall(ctx)
		})
	}

	if isAcked, _ := db.runInstance(t, eventID, handlerTimeout, run); !isAcked {
		isAcked, err := db.runInstance(t, eventID, handlerTimeout, run)
		require.NoError(t, err)
		require.True(t, isAcked)
	}
	return runs
}

func testSwallowedCancellation(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := open(t, d)
		write := func(ctx context.Context) { _ = db.write(ctx) }

		for wantRuns, handlers := range map[int]map[string]slowHandler{1: finishingHandlers, 2: interruptedHandlers} {
			for name, handler := range handlers {
				runs := db.process(t, false, func(ctx context.Context, callAPI func(context.Context)) {
					handler(ctx, write, callAPI)
				})

				require.Equal(t, 2, db.takeLabels(t), name)
				require.Equal(t, wantRuns, runs, name)
			}
		}
	})
}

// A driver that kept watching the context after its statement would have the slow call repeated.
func testSlowCallAfterStatements(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := open(t, d)
		box := outboxtest.Open(t, db.Pool)
		statements := db.waysToUseAContext()
		statements["outbox"] = func(ctx context.Context) error {
			return box.Publish("labels", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
		}

		for name, statement := range statements {
			for _, isTimeout := range []bool{false, true} {
				var failure error
				runs := db.process(t, isTimeout, func(ctx context.Context, callAPI func(context.Context)) {
					failure = errors.Join(db.write(ctx), statement(ctx))
					callAPI(context.WithoutCancel(ctx))
				})

				require.NoError(t, failure, name)
				require.Equal(t, 1, runs, "%s, timeout: %t", name, isTimeout)
				require.Equal(t, 1, db.takeLabels(t), "%s, timeout: %t", name, isTimeout)
			}
		}

		// The outbox accepts a context that has ended, so the handler doesn't find out from Publish.
		runs := db.process(t, true, func(ctx context.Context, callAPI func(context.Context)) {
			callAPI(context.WithoutCancel(ctx))
			_ = statements["outbox"](ctx)
		})
		require.Equal(t, 1, runs)
		require.Equal(t, 3, outboxtest.Backlog(t, box))
	})
}

// waysToUseAContext returns the ways in which a handler's context reaches the driver. None of them writes.
func (db database) waysToUseAContext() map[string]handlerFunc {
	ways := map[string]handlerFunc{
		"Exec": func(ctx context.Context) error { return db.exec(ctx, read) },
		"commit": func(ctx context.Context) error {
			return db.inTx(ctx, func(exec execFunc) error { return exec(ctx, read) })
		},
		"rollback": func(ctx context.Context) error {
			err := db.inTx(ctx, func(exec execFunc) error { return errors.Join(exec(ctx, read), errPaper) })
			if errors.Is(err, errPaper) {
				return nil
			}
			return err
		},
	}

	if store, ok := db.store.(*postgres.Store); ok {
		ways["QueryRow"] = func(ctx context.Context) error { return store.DB().QueryRow(ctx, read).Scan(new(int)) }
		ways["Query"] = func(ctx context.Context) error {
			rows, _ := store.DB().Query(ctx, read)
			return dbtest.ErrorOf(pgx.CollectRows(rows, pgx.RowTo[int]))
		}
		ways["SendBatch"] = func(ctx context.Context) error {
			var batch pgx.Batch
			batch.Queue(read)
			return store.DB().SendBatch(ctx, &batch).Close()
		}
		ways["event's transaction"] = func(ctx context.Context) error {
			tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
			if err != nil {
				return err
			}
			return tx.QueryRow(ctx, read).Scan(new(int))
		}
		return ways
	}

	ways["QueryRow"] = func(ctx context.Context) error { return db.DB().QueryRowContext(ctx, read).Scan(new(int)) }
	ways["Query"] = func(ctx context.Context) error {
		rows, err := db.DB().QueryContext(ctx, read)
		if err != nil {
			return err
		}
		defer func() { _ = rows.Close() }()

		for rows.Next() {
			continue
		}
		return rows.Err()
	}
	ways["Prepare"] = func(ctx context.Context) error {
		prepared, err := db.DB().PrepareContext(ctx, read)
		if err != nil {
			return err
		}
		defer func() { _ = prepared.Close() }()

		return prepared.QueryRowContext(ctx).Scan(new(int))
	}
	ways["event's transaction"] = func(ctx context.Context) error {
		tx, err := idempotency.TxFromContext[*sql.Tx](ctx)
		if err != nil {
			return err
		}
		return tx.QueryRowContext(ctx, read).Scan(new(int))
	}
	return ways
}

// A hold would repeat the call for as long as it lasts.
func testRetriesLimitInterruptedRuns(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := open(t, d)
		write := func(ctx context.Context) { _ = db.write(ctx) }

		runs := 0
		isAcked, err := db.runInstance(t, "1", handlerTimeout, func(ctx context.Context, _ func()) {
			runs++
			interruptedHandlers["second write is refused"](ctx, write, slowCall)
		})

		require.False(t, isAcked)
		require.Equal(t, firstRunAndRetries, runs)
		require.Zero(t, db.takeLabels(t))
		require.ErrorContains(t, err, "Timeout")
		require.ErrorContains(t, err, "context.WithoutCancel")
	})
}

// Canceling the query costs the connection, which must not be mistaken for an outage.
func testRetriesLimitSwallowedQueryTimeouts(t *testing.T, d dbtest.Driver) {
	db, runs := open(t, d), 0

	isAcked, err := db.runInstance(t, "1", 5*cancelAfter, func(ctx context.Context, _ func()) {
		runs++
		_ = db.write(ctx)
		_ = db.slowQuery(ctx)
	})

	// Now and then, the driver's cancellation passes for a lost connection, which uses up no retry.
	// A hold would keep running the handler for a minute.
	require.False(t, isAcked)
	require.GreaterOrEqual(t, runs, firstRunAndRetries)
	require.LessOrEqual(t, runs, 2*firstRunAndRetries)
	require.Zero(t, db.takeLabels(t))
	require.ErrorContains(t, err, "context.WithoutCancel")
}
