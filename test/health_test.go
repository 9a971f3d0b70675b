package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// heldFromTheStart has the time at which the clock of a bubble begins.
const heldFromTheStart = `handler "shipping" has been holding 1 message since 2000-01-01T00:00:00Z`

// failsFor returns a function that returns err until d has passed.
func failsFor(d time.Duration, err error) func() error {
	end := time.Now().Add(d)
	return func() error {
		if time.Now().Before(end) {
			return err
		}
		return nil
	}
}

func handlerOf(fn func() error) message.HandlerFunc {
	return writeThen(func(*message.Message) ([]*message.Message, error) { return nil, fn() })
}

// ship gives one event to a router with the handler "shipping".
func (b *bundle) ship(t *testing.T, labels message.Publisher, handler message.HandlerFunc) {
	t.Helper()
	r := newRouter(t)
	b.Install(r.Router)
	r.AddHandler("shipping", "orders", r.channel, "labels", labels, handler)
	r.start(t)
	r.publish(t, "orders", order("1"))
}

// deliverAside delivers a message once, in the background.
func (b *bundle) deliverAside(ctx context.Context, handler message.HandlerFunc) {
	msg := order("1")
	msg.SetContext(ctx)
	go func() {
		defer func() { _ = recover() }()
		_, _ = b.Middleware.Middleware(handler)(msg)
	}()
}

// The trouble outlasts two longest holds, so a message that does not hang is redelivered meanwhile.
func TestHealthReportsEachWait(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name, step, want string
		// err is nil if the step hangs.
		err error
	}{
		{"Outage", "claim", "the database or another service; last error: database is down", errDown},
		{"FailingCommit", "commit", "the database or another service", errDown},
		{"Unavailable", "handler", "an unavailable service; last error: out of paper", idempotency.Unavailable(errPaper)},
		{"RetryAfter", "handler", "an unavailable service", idempotency.UnavailableFor(errPaper, time.Hour)},
		{"WrongSetup", "handler", "a correct setup", idempotency.ErrNoTx},
		{"FailingPublisher", "publish", "a publisher; last error: message was too large", errTooLarge},
		{"HangingClaim", "claim", "another delivery of the same event, or for a connection", nil},
		{"HangingHandler", "handler", "their handler", nil},
		{"HangingCommit", "commit", "COMMIT", nil},
		{"HangingPublisher", "publish", "a publisher", nil},
	} {
		inBubble(t, tt.name, func(t *testing.T) {
			b, fail := setup(t), failsFor(40*time.Minute, tt.err)
			at := func(step string) error {
				if step != tt.step {
					return nil
				}
				if tt.err == nil {
					<-time.After(40 * time.Minute)
				}
				return fail()
			}
			b.store.claim = func(context.Context, idempotency.Claim) error { return at("claim") }
			b.store.commit = func(context.Context) error { return at("commit") }

			b.ship(t, publishFunc(func() error { return at("publish") }), writeThen(func(*message.Message) ([]*message.Message, error) {
				return []*message.Message{label("1")}, at("handler")
			}))

			require.NoError(t, b.Health())
			for _, age := range []string{"12m0s", "24m0s", "36m0s"} {
				wait(12 * time.Minute)
				require.ErrorContains(t, b.Health(), heldFromTheStart+" ("+age+"), waiting for "+tt.want)
				if tt.err != nil {
					require.ErrorIs(t, b.Health(), tt.err)
				}
			}
			wait(12 * time.Minute)
			require.NoError(t, b.Health())
			require.Len(t, b.store.Effects(), 1)
		})
	}
}

// publishFunc is a publisher without a lock, which would stop the clock of a bubble.
type publishFunc func() error

func (f publishFunc) Publish(string, ...*message.Message) error { return f() }
func (publishFunc) Close() error                                { return nil }

func TestHealthIsNilHoweverTheWaitEnds(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(cancel func()) error{
		"Failure":        func(func()) error { return errPaper },
		"LongestHold":    func(func()) error { return errDown },
		"Shutdown":       func(cancel func()) error { cancel(); return errDown },
		"PanicOfHandler": func(func()) error { panic(errPaper) },
		"PanicOfStore":   nil,
		"Goexit":         func(func()) error { runtime.Goexit(); return nil },
	} {
		inBubble(t, name, func(t *testing.T) {
			b, fail := setup(t, subscriber, idempotency.WithMaxHold(2*time.Minute)), failsFor(time.Minute, errDown)
			b.store.claim = func(context.Context, idempotency.Claim) error {
				if end == nil && fail() == nil {
					panic(errPaper)
				}
				return fail()
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			b.deliverAside(ctx, handlerOf(func() error { return end(cancel) }))

			wait(3 * time.Second)
			require.ErrorIs(t, b.Health(), errDown)
			wait(3 * time.Minute)
			require.NoError(t, b.Health())
		})
	}
}

func TestHealthIgnoresUsualFailures(t *testing.T) {
	t.Parallel()
	for name, errs := range map[string][]error{
		"Retries":  {errPaper, errPaper, errPaper, nil},
		"Deadlock": {errors.Join(errDown, errDeadlock), nil},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, runs := setup(t, subscriber), 0

			b.deliverAside(t.Context(), handlerOf(func() error {
				<-time.After(2 * time.Second)
				runs++
				return errs[runs-1]
			}))

			for len(b.store.Effects()) == 0 {
				wait(5 * time.Millisecond)
				require.NoError(t, b.Health())
			}
			require.Len(t, b.outcomes(), len(errs))
		})
	}
}

func TestHealth(t *testing.T) {
	t.Parallel()

	inBubble(t, "SeesAClaimThatHangsUntilEachAckDeadline", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.claim = func(ctx context.Context, _ idempotency.Claim) error { <-ctx.Done(); return ctx.Err() }
		deliver := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			b.deliverAside(ctx, createLabel)
			wait(2 * time.Second)
			defer wait(30 * time.Second)
			return b.Health()
		}

		require.NoError(t, deliver())
		require.NoError(t, deliver())
		require.ErrorContains(t, deliver(), heldFromTheStart)
		require.NoError(t, b.Health(), "the broker has the message")
		wait(time.Hour)
		require.NoError(t, deliver(), "the old wait is forgotten")
	})

	inBubble(t, "HasTheLastError", func(t *testing.T) {
		b, other := setup(t, idempotency.WithRetries(1000)), fmt.Errorf("starting up: %w", errDown)
		var current atomic.Pointer[error]
		current.Store(&errDown)
		b.ship(t, &topic{}, handlerOf(func() error { return *current.Load() }))

		for _, err := range []error{errDown, other, errPaper, nil} {
			current.Store(&err)
			wait(10 * time.Second)
			require.ErrorIs(t, b.Health(), err)
		}
	})

	inBubble(t, "IsSortedAndBounded", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		causes, inputs := make([]error, 12), make([]eagerSubscriber, 12)
		for i := range causes {
			causes[i] = idempotency.Unavailable(errors.New(strings.Repeat("long\n", 1000)))
			inputs[i] = make(eagerSubscriber)
			r.AddHandler(fmt.Sprintf("h%02d", i), "orders", inputs[i], "labels", &topic{}, handlerOf(failsFor(time.Minute, causes[i])))
		}
		r.start(t)
		for _, id := range []string{"1", "2", "2"} {
			for _, in := range inputs {
				in <- order(id)
			}
			wait(10 * time.Second)
		}

		err := b.Health()

		wait(time.Minute)
		require.ErrorIs(t, err, causes[11])
		lines := strings.Split(err.Error(), "\n")
		require.Equal(t, []string{"idempotency: also holding 4 messages not listed above"}, lines[10:])
		for i, line := range lines[:10] {
			require.Contains(t, line, fmt.Sprintf(`handler "h%02d" has been holding 2 messages since 2000-01-01T00:00:00Z (30s)`, i))
			require.Less(t, len(line), 1200)
		}
	})

	for name, newTrouble := range map[string]func() func() error{
		"CountsTheEventsOfAHangingBatch": func() func() error { return func() error { <-time.After(3 * time.Minute); return nil } },
		"CountsTheEventsOfAFailingBatch": func() func() error { return failsFor(3*time.Minute, idempotency.Unavailable(errPaper)) },
	} {
		inBubble(t, name, func(t *testing.T) {
			b, trouble := newBatching(t), newTrouble()
			b.then = func([]*message.Message) error { return trouble() }
			idem := b.middleware(t, b.store)
			idem.Install(b.Router)
			b.add("count")
			b.start(t)

			b.together(orders("a", "b", "c")...)

			wait(time.Minute)
			require.Contains(t, b.called(), "a b c")
			require.ErrorContains(t, idem.Health(), `handler "count" has been holding 4 messages since 2000-01-01T00:00:00Z`)
			wait(2 * time.Minute)
			require.NoError(t, idem.Health())
		})
	}

	inBubble(t, "SeesACallUntilItIsLeftToAPerson", func(t *testing.T) {
		s, result := openShop(t), make(chan error)
		_, err := s.ledger.BeginCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(`{"ID":"P-1"}`), Holder: "dead", Timeout: time.Minute})
		require.NoError(t, err)

		go func() { result <- s.deliver("1", "P-1") }()

		wait(10 * time.Second)
		require.ErrorContains(t, s.Health(), "an earlier attempt at this call may still be running")
		require.ErrorIs(t, <-result, idempotency.ErrUncertain)
		require.NoError(t, s.Health())
	})

	inBubble(t, "SeesADuplicateThatWaitsForAnotherPublish", func(t *testing.T) {
		b, first := setup(t, subscriber), order("1")
		_, err := b.Middleware.Middleware(createLabelFor)(first)
		require.NoError(t, err)

		b.ship(t, &topic{}, createLabelFor)

		wait(2 * time.Minute)
		err = b.Health()
		first.Ack()
		wait(time.Second)
		require.ErrorContains(t, err, "waiting for a publisher")
		require.NoError(t, b.Health())
	})

	inBubble(t, "CountsMessagesThatLostTheirContext", func(t *testing.T) {
		b, r, mistake := setup(t), newRouter(t), failsFor(20*time.Minute, errPaper)
		r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if mistake() != nil {
					msg = msg.Copy()
				}
				return next(msg)
			}
		})
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", createLabel)
		r.addConsumer("billing", "orders", createLabel)
		r.start(t)

		r.publish(t, "orders", order("1"))

		wait(20 * time.Minute)
		require.ErrorIs(t, b.Health(), idempotency.ErrSetup)
		require.ErrorContains(t, b.Health(), "a handler has been holding 2 messages since 2000-01-01T00:00:00Z")
		wait(20 * time.Minute)
		require.NoError(t, b.Health())
	})

	inBubble(t, "DoesNotWaitForALogger", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithLogger(hangingLogger{}))

		b.deliverAside(t.Context(), handlerOf(failsFor(time.Minute, errDown)))

		wait(time.Minute)
		require.ErrorIs(t, b.Health(), errDown)
		wait(time.Hour)
	})
}

type hangingLogger struct{ watermill.NopLogger }

func (hangingLogger) Error(string, error, watermill.LogFields) { <-time.After(time.Hour) }

func TestErrorHasThePrefixOnce(t *testing.T) {
	t.Parallel()
	storeErr := tables.WrapError("claim", tables.WrapError("connect", errDown))
	require.EqualError(t, storeErr, "idempotency: claim: connect: database is down")

	err := &idempotency.Error{Key: idempotency.Key{SubscriberID: "shipping", EventID: "1"}, Err: storeErr}
	require.EqualError(t, err, `idempotency: event "shipping/1": claim: connect: database is down`)
	require.ErrorIs(t, err, errDown)

	inBubble(t, "DuringAnOutage", func(t *testing.T) {
		b, fail := setup(t, subscriber), failsFor(time.Minute, storeErr)
		b.store.claim = func(context.Context, idempotency.Claim) error { return fail() }

		b.deliverAside(t.Context(), handlerOf(func() error { return nil }))
		wait(30 * time.Second)

		require.ErrorContains(t, b.Health(), "last error: claim: connect: database is down")
		require.Equal(t, []string{"error: messages wait for the database or another service: claim: connect: database is down"},
			b.logs.With("messages wait for"))
		wait(time.Hour)
	})
}
