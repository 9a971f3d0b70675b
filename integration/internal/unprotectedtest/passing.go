package unprotectedtest

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// These are the subscriber IDs of handlers with and without WithStatementRollback.
const (
	withOption    = "with-option"
	withoutOption = "without-option"
)

// RunPassingFaults checks that a handler never commits half an event after it has swallowed an
// error that another attempt might not get, even with WithStatementRollback.
func RunPassingFaults(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{
		"EndedContext":        testEndedContext,
		"InnerTimeout":        testInnerTimeout,
		"DetachedTransaction": testDetachedTransaction,
	})
	drivers.Only("SQLite").Run(t, dbtest.Scenarios{"PublishAfterARefusal": testPublishAfterARefusal})
	drivers.Only("MySQL").Run(t, dbtest.Scenarios{
		"LockTimeout": testSwallowedLockTimeout,
		"ServerLimit": testSwallowedServerLimit,
	})
}

func openWithStatementRollback(t *testing.T, d dbtest.Driver) database {
	s := d.Open(t)
	if d == dbtest.PGXPool {
		return onPgxpool(t, s, postgres.WithStatementRollback(withOption))
	}

	s.Backend = s.With(t, sqlstore.WithStatementRollback(withOption))
	return onDatabaseSQL(s)
}

// subscribe returns a function that delivers an event to a handler that always returns nil.
func (db database) subscribe(t *testing.T, subscriberID string, handle func(ctx context.Context)) func(ctx context.Context, eventID string) {
	idem, err := idempotency.New(db.store,
		idempotency.WithSubscriberID(subscriberID), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)

	handler := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		handle(msg.Context())
		return nil, nil
	})
	return func(ctx context.Context, eventID string) {
		_, _ = handler(message.NewMessageWithContext(ctx, eventID, nil))
	}
}

// takeLabels counts and deletes the committed labels.
func (db database) takeLabels(t *testing.T) int {
	labels := dbtest.SelectInt(t, db.Pool, "select count(*) from effect")
	db.Exec(t, "delete from effect")
	return labels
}

// deliverTwice delivers an event whose context ends, and then redelivers it. It returns how often
// the handler ran.
func (db database) deliverTwice(t *testing.T, isTimeout bool, handler slowHandler) (runs int) {
	first, shutDown := context.WithTimeout(t.Context(), handlerTimeout)
	defer shutDown()

	write := func(ctx context.Context) { _ = db.write(ctx) }
	callAPI := func(ctx context.Context) {
		if runs > 1 {
			return
		}
		if !isTimeout {
			// Modernc's goroutine watches the context for a moment after its statement has returned,
			// so a shutdown right at that point would cost a rerun.
			time.AfterFunc(time.Second, shutDown)
		}
		slowCall(ctx)
	}
	deliver := db.subscribe(t, withOption, func(ctx context.Context) {
		runs++
		handler(ctx, write, callAPI)
	})

	eventID := watermill.NewUUID()
	deliver(first, eventID)
	deliver(t.Context(), eventID)
	return runs
}

func testEndedContext(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := openWithStatementRollback(t, d)

		for name, handler := range interruptedHandlers {
			require.Equal(t, 2, db.deliverTwice(t, false, handler), name)
			require.Equal(t, 2, db.takeLabels(t), name)
		}
		require.Equal(t, 2, db.deliverTwice(t, true, interruptedHandlers["second write is refused"]))
		require.Equal(t, 2, db.takeLabels(t))

		for _, isTimeout := range []bool{false, true} {
			for name, handler := range finishingHandlers {
				require.Equal(t, 1, db.deliverTwice(t, isTimeout, handler), name)
				require.Equal(t, 2, db.takeLabels(t), name)
			}
		}
	})
}

// Without Install, a Timeout that's added after the middleware runs inside the transaction.
func testInnerTimeout(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := openWithStatementRollback(t, d)
		idem, err := idempotency.New(db.store, idempotency.WithSubscriberID(withOption), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)

		handlers := map[int]slowHandler{1: finishingHandlers["everything is detached"]}
		if d == dbtest.PGXPool {
			// database/sql refuses a statement with this Timeout's context without a trace.
			handlers[2] = interruptedHandlers["second write is refused"]
		}

		for wantRuns, handler := range handlers {
			runs := 0
			write := func(ctx context.Context) { _ = db.write(ctx) }
			callAPI := func(ctx context.Context) {
				if runs == 1 {
					slowCall(ctx)
				}
			}
			handle := idem.Middleware(middleware.Timeout(time.Second)(func(msg *message.Message) ([]*message.Message, error) {
				runs++
				handler(msg.Context(), write, callAPI)
				return nil, nil
			}))

			require.NoError(t, dbtest.ErrorOf(handle(message.NewMessage(watermill.NewUUID(), nil))))

			require.Equal(t, wantRuns, runs)
			require.Equal(t, 2, db.takeLabels(t))
		}
	})
}

// Only the transaction's own context shows that these statements are detached.
func testDetachedTransaction(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		db := openWithStatementRollback(t, d)

		runs := db.deliverTwice(t, true, func(ctx context.Context, write, callAPI func(context.Context)) {
			write(ctx)
			callAPI(context.WithoutCancel(ctx))

			_ = db.inTx(context.WithoutCancel(ctx), func(exec execFunc) error {
				return exec(context.Background(), dbtest.WriteLabel)
			})
		})

		require.Equal(t, 1, runs)
		require.Equal(t, 2, db.takeLabels(t))
	})
}

// SQLite's outbox stores a message even if its context has ended.
func testPublishAfterARefusal(t *testing.T, d dbtest.Driver) {
	db := openWithStatementRollback(t, d)
	publisher, err := outbox.OpenPublisher(t.Context(), db.Pool, outboxtest.NewBroker())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	runs := db.deliverTwice(t, false, func(ctx context.Context, write, callAPI func(context.Context)) {
		ctx, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		callAPI(ctx)
		write(ctx)
		_ = publisher.Publish("labels", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
	})

	require.Equal(t, 2, runs)
	require.Equal(t, 1, db.takeLabels(t))
}

// MySQL undoes only the statement that timed out, so the rest of the transaction could commit.
func testSwallowedLockTimeout(t *testing.T, d dbtest.Driver) {
	db := openWithStatementRollback(t, d)
	db.Exec(t, "create table stock (id int primary key)")
	db.Exec(t, "insert into stock values (1)")

	holder, err := db.Pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { _ = holder.Rollback() }()
	require.NoError(t, dbtest.ErrorOf(holder.ExecContext(t.Context(), "delete from stock where id = 1")))

	db.requireRetryAfter(t, func(ctx context.Context) error {
		require.NoError(t, db.exec(ctx, "set innodb_lock_wait_timeout = 1"))
		return db.exec(ctx, "delete from stock where id = 1")
	})
}

func testSwallowedServerLimit(t *testing.T, d dbtest.Driver) {
	db := openWithStatementRollback(t, d)
	db.Exec(t, "create procedure fill_binlog_cache() signal sqlstate 'HY000' set mysql_errno = 1197")

	db.requireRetryAfter(t, func(ctx context.Context) error { return db.exec(ctx, "call fill_binlog_cache()") })
}

// requireRetryAfter replaces the second write of a handler's first run with fail, and checks that
// a second run makes up for it. The middleware doesn't retry, so that takes a redelivery.
func (db database) requireRetryAfter(t *testing.T, fail handlerFunc) {
	for _, subscriberID := range []string{withOption, withoutOption} {
		var fault error
		deliver := db.subscribe(t, subscriberID, func(ctx context.Context) {
			_ = db.write(ctx)
			if fault == nil {
				fault = fail(ctx)
				return
			}
			_ = db.write(ctx)
		})

		deliver(t.Context(), "1")
		deliver(t.Context(), "1")

		require.Error(t, fault)
		require.Equal(t, 2, db.takeLabels(t), subscriberID)
	}
}
