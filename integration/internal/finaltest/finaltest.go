// Package finaltest has the scenarios of OnFinalFailure that need a real database.
package finaltest

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

var (
	errCarrier   = errors.New("carrier: 500")
	errNoAddress = idempotency.Permanent(errors.New("no such address"))
)

// Run runs each scenario with those of the drivers that it concerns.
func Run(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{
		"CommitsWithTheClaim":        testCommitsWithTheClaim,
		"FollowsTheLastParkedRetry":  testFollowsTheLastParkedRetry,
		"FailedCallbackLeavesStuck":  testFailedCallbackLeavesStuck,
		"HandlersVariablesAreCaught": testHandlersVariablesAreCaught,
		"HandlersValuesCanBeRead":    testHandlersValuesCanBeRead,
		"EarlierCallLeavesStuck":     testEarlierCallLeavesStuck,
		"FloodIsRecovered":           testFloodIsRecovered,
		"ForgetKeepsNewClaims":       testForgetKeepsNewClaims,
		"SearchFindsOldFailures":     testSearchFindsOldFailures,
	})
	drivers.Only("PostgreSQL").Run(t, dbtest.Scenarios{
		"SwallowedErrorIsNotFinal":       testSwallowedErrorIsNotFinal,
		"CallbackOutlastsLostConnection": testCallbackOutlastsLostConnection,
		"CallbacksQueryTimeoutIsRetried": testCallbacksQueryTimeoutIsRetried,
		"QueryTimeoutLeavesStuck":        testQueryTimeoutLeavesStuck,
	})
	drivers.Only("SQLite").Run(t, dbtest.Scenarios{
		"OutlastsALostAuditLog": testOutlastsALostAuditLog,
		"FloodOnShards":         testFloodOnShards,
	})
}

// failInTurn returns a handler that returns each error once, and then succeeds.
func failInTurn(errs ...error) message.NoPublishHandlerFunc {
	var runs atomic.Int64
	return func(*message.Message) error {
		if run := int(runs.Add(1)); run <= len(errs) {
			return errs[run-1]
		}
		return nil
	}
}

func testCommitsWithTheClaim(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.start(t, s.broker, failInTurn(errCarrier, errNoAddress))

	s.send(t, "1")
	s.awaitEffects(t, map[string]int{"dead letter": 1})
	s.awaitRows(t, 1, "idempotency_failure")
	s.log.Await(t, "not running the event's OnFinalFailure callback", "wrap the error in idempotency.Permanent")

	s.send(t, "1")
	s.send(t, "1")
	s.awaitEffects(t, map[string]int{"dead letter": 1, "failed": 1, "OrderFailed": 1})
	s.awaitRows(t, 0, "idempotency_failure")
	s.awaitRows(t, 1, "idempotency_change where action = 'final-failure'")
	require.Regexp(t, `its OnFinalFailure callback ran .*\n +error +no such address`, s.run(t, "event", "1"))
	require.Regexp(t, `final-failure +1 +no such address`, s.run(t, "changes", "ship"))
	require.Regexp(t, `(?s)^Nothing here needs you.*FINAL FAILURE.*no such address`, s.run(t, "status"))

	s.run(t, "forget", "ship", "1")
	s.send(t, "1")
	require.Contains(t, s.run(t, "event", "1"), "ship will skip redeliveries, because it processed the event")
}

func testFollowsTheLastParkedRetry(t *testing.T, d dbtest.Driver) {
	const outages = 1
	s := open(t, d)
	var runs atomic.Int64
	s.start(t, s.withParking(), func(msg *message.Message) error {
		if msg.UUID != "1" {
			return nil
		}
		if runs.Add(1) <= outages {
			return idempotency.Unavailable(errCarrier)
		}
		panic(errCarrier)
	})

	s.send(t, "1")
	s.send(t, "2")
	s.awaitRows(t, 0, "idempotency_parked")
	s.send(t, "1")

	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1, "label 2": 1})
	require.EqualValues(t, outages+1+parkedRetries, runs.Load())
}

func testFailedCallbackLeavesStuck(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	callback := failInTurn(idempotency.Unavailable(errCarrier), errors.New("no such order"))
	s.start(t, s.withParking(), func(msg *message.Message) error {
		return errors.Join(errNoAddress, idempotency.OnFinalFailure(msg.Context(), func(context.Context, error) error { return callback(msg) }))
	})

	s.send(t, "1")
	s.awaitRows(t, 1, "idempotency_parked where state = 'stuck'")
	require.Regexp(t, "no such order; .*: no such address", s.run(t, "event", "1"))
	s.awaitEffects(t, map[string]int{})

	s.run(t, "retry", "ship", "1")
	s.awaitRows(t, 0, "idempotency_parked")
	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1})
}

func testHandlersVariablesAreCaught(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.start(t, s.broker, func(msg *message.Message) error {
		oldCtx, writeInOldTx := msg.Context(), keepTx(msg.Context())
		callback := func(ctx context.Context, _ error) error {
			switch msg.UUID {
			case "old-tx":
				return writeInOldTx(ctx)
			case "old-context":
				return s.write(oldCtx, "lost")
			case "swallowed-write":
				_ = s.write(context.WithoutCancel(oldCtx), "lost")
			case "swallowed-in-old-tx":
				_ = writeInOldTx(ctx)
			case "swallowed-with-old-context":
				_ = s.write(oldCtx, "lost")
			case "swallowed-with-new-timeout":
				limited, cancel := context.WithTimeout(oldCtx, time.Hour)
				defer cancel()
				_ = s.write(limited, "lost")
			case "swallowed-publish":
				_ = s.outbox.Publish("OrderFailed", message.NewMessageWithContext(oldCtx, "lost", nil))
			}
			return nil
		}
		return errors.Join(errNoAddress, idempotency.OnFinalFailure(oldCtx, callback))
	})
	mistakes := []string{
		"old-tx", "old-context", "swallowed-write", "swallowed-in-old-tx", "swallowed-with-old-context",
		"swallowed-with-new-timeout", "swallowed-publish",
	}

	for _, mistake := range mistakes {
		s.send(t, mistake)
		require.Len(t, s.log.With("event failed;", "use the context that the callback receives", mistake), 1, s.log.With(mistake))
	}

	s.awaitEffects(t, map[string]int{"dead letter": len(mistakes)})
}

// A logger or tracer that was made from the old context reads its values, and may check its error.
func testHandlersValuesCanBeRead(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.start(t, s.broker, func(msg *message.Message) error {
		oldCtx := msg.Context()

		// A driver starts a goroutine like this for each statement, and it may get to run late.
		late, watched := make(chan struct{}), make(chan struct{})
		go func() {
			<-late
			<-oldCtx.Done()
			close(watched)
		}()

		callback := func(ctx context.Context, _ error) error {
			close(late)
			<-watched

			if oldCtx.Err() == nil || context.Cause(oldCtx) == nil {
				return errors.New("the handler's context should have ended")
			}
			return s.write(ctx, message.HandlerNameFromCtx(context.WithoutCancel(oldCtx)))
		}
		return errors.Join(errNoAddress, idempotency.OnFinalFailure(oldCtx, callback))
	})

	s.send(t, "1")

	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1, "ship": 1})
}

// Both events' first calls fail, but only event 2 goes on to learn what became of its call.
func testEarlierCallLeavesStuck(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	provider := failInTurn(idempotency.ErrNotExecuted, nil, errCarrier)
	var calls atomic.Int64
	capture := idempotency.Call[string, string]{Name: "capture", Do: func(context.Context, string, string) (string, error) {
		calls.Add(1)
		return "receipt", provider(nil)
	}}
	s.start(t, s.withParking(), func(msg *message.Message) error {
		if calls.Load() < 3 {
			if _, err := capture.Once(msg.Context(), msg.UUID, ""); err != nil {
				return err
			}
		}
		return errNoAddress
	})

	s.send(t, "2")
	s.awaitRows(t, 0, "idempotency_parked")
	s.send(t, "1")

	s.awaitRows(t, 1, "idempotency_parked where state = 'stuck'")
	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1})
	s.log.Await(t, "not running the event's OnFinalFailure callback", "capture/1", "the current retry failed before reaching the call")
}

func testSwallowedErrorIsNotFinal(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.start(t, s.broker, func(msg *message.Message) error {
		_ = s.exec(msg.Context(), "select 1 / 0")
		return nil
	})

	s.send(t, "1")

	dbtest.RequireEffects(t, s.db.Backend, map[string]int{"dead letter": 1})
}

func testCallbackOutlastsLostConnection(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	var callbacks atomic.Int64
	disconnectOnce := func(ctx context.Context, _ error) error {
		if callbacks.Add(1) == 1 {
			return s.exec(ctx, "select pg_terminate_backend(pg_backend_pid())")
		}
		return nil
	}
	s.start(t, s.broker, func(msg *message.Message) error {
		return errors.Join(errNoAddress, idempotency.OnFinalFailure(msg.Context(), disconnectOnce))
	})

	s.send(t, "1")

	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1})
	require.EqualValues(t, 2, callbacks.Load())
}

// The handler's permanent error must not make the callback's timeout look permanent too.
func testCallbacksQueryTimeoutIsRetried(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	var runs atomic.Int64
	s.start(t, s.withParking(), func(msg *message.Message) error {
		isFirstRun := runs.Add(1) == 1
		callback := func(ctx context.Context, _ error) error {
			if isFirstRun {
				return s.exec(ctx, "do $$ begin raise query_canceled; end $$")
			}
			return nil
		}
		return errors.Join(errNoAddress, idempotency.OnFinalFailure(msg.Context(), callback))
	})

	s.send(t, "1")

	s.awaitEffects(t, map[string]int{"failed": 1, "OrderFailed": 1})
	require.EqualValues(t, 2, runs.Load(), "the event should have been parked once")
}

func testQueryTimeoutLeavesStuck(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.start(t, s.withParking(), func(msg *message.Message) error {
		return errors.Join(s.exec(msg.Context(), "set local statement_timeout = 50"), s.exec(msg.Context(), "select pg_sleep(60)"))
	})

	s.send(t, "1")

	s.awaitRows(t, 1, "idempotency_parked where state = 'stuck'")
	s.awaitEffects(t, map[string]int{})
	s.log.Await(t, "not running the event's OnFinalFailure callback", "the failure may have been caused by an outage")
}

// This callback runs no statement, which is no reason for a warning.
func testOutlastsALostAuditLog(t *testing.T, d dbtest.Driver) {
	s := open(t, d)
	s.db.Exec(t, "drop table idempotency_change")
	deliver := s.db.Subscribe(t, func(ctx context.Context, _ *sql.DB) error {
		return errors.Join(s.write(ctx, "label"), idempotency.OnFinalFailure(ctx, func(context.Context, error) error { return nil }), errNoAddress)
	}, idempotency.WithLogger(s.log.Logger()))

	require.NoError(t, deliver("1"))

	s.awaitRows(t, 1, "idempotency_claim")
	require.Len(t, s.log.With("can't save an event's error", "idempotency_change"), 1)
	require.Empty(t, s.log.With("retry committed without a statement"))
}
