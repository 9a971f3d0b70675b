package idempotency_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

const (
	cutShort = "so some of its work may be missing"
	// A handler that takes inGrace just finishes after a shutdown, and one that takes tooSlow does not.
	inGrace, tooSlow = 2900 * time.Millisecond, 3100 * time.Millisecond
)

// lookUp waits for another service, with a context of its own.
func lookUp(ctx context.Context, takes time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, 24*time.Hour)
	defer cancel()
	select {
	case <-ctx.Done():
	case <-time.After(takes):
	}
	return ctx.Err()
}

// skipsOnError is a handler that skips its event if the look-up fails.
func skipsOnError(takes time.Duration) message.HandlerFunc {
	return func(msg *message.Message) (_ []*message.Message, err error) {
		if lookUp(msg.Context(), takes) == nil {
			_, err = createLabel(msg)
		}
		return nil, err
	}
}

// recallable returns a message, and the function with which its broker ends its context.
func recallable(t *testing.T, eventID string) (*message.Message, context.CancelCauseFunc) {
	t.Helper()
	ctx, recall := context.WithCancelCause(t.Context())
	return message.NewMessageWithContext(ctx, eventID, nil), recall
}

type revokedError struct{ error }

func (revokedError) Revoked() bool { return true }

func TestShutdownGrace(t *testing.T) {
	t.Parallel()
	// Each function starts the handler, and returns what shuts it down.
	type start func(t *testing.T, b *bundle, r *router, handler message.HandlerFunc) (shutDown func())
	withoutInstall := func(outer ...message.HandlerMiddleware) start {
		return func(t *testing.T, b *bundle, r *router, handler message.HandlerFunc) func() {
			t.Helper()
			r.AddMiddleware(append(outer, b.Middleware.Middleware)...)
			r.addConsumer("idle", "idle", createLabel)
			defer r.start(t)
			return r.AddHandler("shipping", "orders", r.channel, "", nil, handler).Stop
		}
	}
	installed := func(shutDown func(r *router) error, outer ...message.HandlerMiddleware) start {
		return func(t *testing.T, b *bundle, r *router, handler message.HandlerFunc) func() {
			t.Helper()
			b.Install(r.Router)
			r.AddMiddleware(outer...)
			r.addConsumer("shipping", "orders", handler)
			r.start(t)
			return func() { require.NoError(t, shutDown(r)) }
		}
	}
	for name, start := range map[string]start{
		"Close":                 installed((*router).Close),
		"Timeout":               installed((*router).Close, middleware.Timeout(time.Minute)),
		"ClosedSubscriber":      installed(func(r *router) error { return r.channel.Close() }),
		"WithoutInstall":        withoutInstall(),
		"TimeoutWithoutInstall": withoutInstall(middleware.Timeout(time.Minute)),
		"ContextOfRun": func(t *testing.T, b *bundle, r *router, handler message.HandlerFunc) func() {
			t.Helper()
			b.Install(r.Router)
			r.addConsumer("shipping", "orders", handler)
			ctx, stop := context.WithCancel(t.Context())
			go func() { r.done <- r.Run(ctx) }()
			<-r.Running()
			return func() { stop(); require.NoError(t, <-r.done) }
		},
	} {
		shutDownDuring := func(t *testing.T, takes time.Duration, opts ...idempotency.Option) *bundle {
			t.Helper()
			b, r := setup(t, opts...), newRouter(t)
			shutDown := start(t, b, r, skipsOnError(takes))
			r.publish(t, "orders", order("1"))
			shutDown()
			wait(time.Minute)
			return b
		}

		inBubble(t, name+"/LetsAHandlerFinish", func(t *testing.T) {
			b := shutDownDuring(t, inGrace, idempotency.WithMaxHold(time.Second))

			require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
			require.Len(t, b.store.Effects(), 1)
			require.Empty(t, b.logs.All())
		})

		inBubble(t, name+"/LetsANestedHandlerBegin", func(t *testing.T) {
			b, inner, r := setup(t), setup(t), newRouter(t)
			shutDown := start(t, b, r, func(msg *message.Message) ([]*message.Message, error) {
				<-time.After(time.Second)
				return inner.Middleware.Middleware(skipsOnError(time.Second))(message.NewMessageWithContext(msg.Context(), "inner", nil))
			})
			inner.store.claimed = func() { <-time.After(step) }
			r.publish(t, "orders", order("1"))

			shutDown()
			wait(time.Minute)

			require.Len(t, inner.store.Effects(), 1)
			require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
		})

		inBubble(t, name+"/ReturnsTheEventOfASlowerHandler", func(t *testing.T) {
			b := shutDownDuring(t, tooSlow)

			require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
			require.ErrorContains(t, b.observed()[0].Err, cutShort)
			require.Len(t, b.logs.With("unfinished event goes back to the broker"), 1)
		})
	}
}

func TestShutdown(t *testing.T) {
	t.Parallel()

	inBubble(t, "KeepsASharedPublisherOpen", func(t *testing.T) {
		b, r, labels := setup(t), newRouter(t), &topic{}
		b.Install(r.Router)
		idle := r.AddHandler("idle", "idle", r.channel, "labels", labels, createLabel)
		busy := r.AddHandler("shipping", "orders", r.channel, "labels", labels, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{label("1")}, lookUp(msg.Context(), inGrace)
		})
		r.start(t)
		r.publish(t, "orders", order("1"))

		idle.Stop()
		busy.Stop()
		<-busy.Stopped()

		require.Equal(t, []string{"1"}, labels.uuids())
		require.Empty(t, b.stored(t))
	})

	for name, prepare := range map[string]func(b *bundle){
		"Idle":    func(b *bundle) { _, _ = b.Middleware.Middleware(createLabel)(order("1")) },
		"Held":    func(b *bundle) { b.store.claim = func(context.Context, idempotency.Claim) error { return errDown } },
		"Backoff": func(*bundle) {},
	} {
		inBubble(t, "GivesNoGraceTo"+name, func(t *testing.T) {
			b, r := setup(t, subscriber, idempotency.WithRetries(100)), newRouter(t)
			prepare(b)
			b.Install(r.Router)
			h := r.AddConsumerHandler("shipping", "orders", r.channel, func(*message.Message) error { return errPaper })
			r.start(t)
			r.publish(t, "orders", order("1"))
			wait(time.Minute)

			h.Stop()
			wait(200 * time.Millisecond)

			require.True(t, r.IsClosed())
		})
	}

	inBubble(t, "OfOneHandlerGivesNoGraceToAnother", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		idle := r.AddHandler("idle", "idle", r.channel, "labels", &topic{}, createLabel)
		r.addConsumer("shipping", "orders", skipsOnError(inGrace))
		r.start(t)
		r.publish(t, "orders", order("1"))

		idle.Stop()
		<-idle.Stopped()

		require.Empty(t, b.outcomes())
	})

	for takes, want := range map[time.Duration]string{inGrace: "ack ack ack", tooSlow: "ack nack nack"} {
		inBubble(t, "DuringABatchOf"+takes.String(), func(t *testing.T) {
			b := setupBatching(t)
			first, recall := recallable(t, "a")
			b.then = func(msgs []*message.Message) error {
				if len(msgs) == 2 {
					_ = lookUp(msgs[1].Context(), takes)
				}
				return nil
			}
			msgs := b.send(order("alone"), first, order("b"))
			wait(3 * step)

			// The grace counts from the shutdown, although kafkamessage.Parallel ends the message's context a second later.
			time.AfterFunc(time.Second, func() { recall(nil) })
			require.NoError(t, b.Close())

			require.Equal(t, want, replies(msgs))
		})
	}

	// A claim that is cancelled on its way costs the pool a connection.
	inBubble(t, "BeforeTheClaimSendsNone", func(t *testing.T) {
		b, r, in, ended := setup(t), newRouter(t), make(eagerSubscriber), make(chan error, 1)
		b.store.claim = func(ctx context.Context, _ idempotency.Claim) error { ended <- ctx.Err(); return nil }
		b.Install(r.Router)
		r.AddHandler("shipping", "orders", in, "", nil, createLabel)
		r.start(t)
		msg, recall := recallable(t, "1")

		recall(nil)
		in <- msg
		<-msg.Nacked()

		require.ErrorIs(t, <-ended, context.Canceled)
	})

	for name, wire := range map[string]func(b *bundle, r *router){
		"":               func(b *bundle, r *router) { b.Install(r.Router) },
		"WithoutInstall": func(b *bundle, r *router) { r.AddMiddleware(b.Middleware.Middleware) },
	} {
		inBubble(t, "DuringTheClaimStartsNoHandler"+name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
			msg, recall := recallable(t, "1")
			b.store.claimed = func() { recall(nil) }
			wire(b, r)
			in := make(eagerSubscriber)
			r.AddHandler("shipping", "orders", in, "", nil, skipsOnError(step))
			r.start(t)

			in <- msg
			wait(time.Minute)

			require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
			require.Empty(t, b.logs.All())
		})
	}
}

func TestHandlerThatIsCutShort(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		// The broker ends the message's context with this cause, unless it is nil.
		cause          error
		takes, timeout time.Duration
		isByHand       bool
		want           idempotency.Outcome
	}{
		"ByARevocation":               {cause: revokedError{context.Canceled}, takes: time.Second, want: idempotency.Returned},
		"ByARevocationWithoutInstall": {cause: revokedError{context.Canceled}, takes: time.Second, isByHand: true, want: idempotency.Returned},
		"ByTheLongestHold":            {cause: context.Canceled, takes: time.Hour, want: idempotency.Returned},
		"NotByATimeout":               {takes: time.Hour, timeout: time.Second, want: idempotency.Processed},
		"NotByATimeoutWithoutInstall": {takes: time.Hour, timeout: time.Second, isByHand: true, want: idempotency.Processed},
		"NotByALostConnection":        {cause: context.Canceled, takes: time.Minute, want: idempotency.Processed},
		"NotDuringItsCommit":          {takes: time.Second, timeout: 2 * time.Second, want: idempotency.Processed},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
			b.store.commit = func(context.Context) error { <-time.After(5 * time.Second); return nil }
			if test.timeout > 0 {
				r.AddMiddleware(middleware.Timeout(test.timeout))
			}
			if test.isByHand {
				r.AddMiddleware(b.Middleware.Middleware)
			} else {
				b.Install(r.Router)
			}
			msg, recall := recallable(t, "e1")
			in := make(eagerSubscriber)
			r.AddHandler("shipping", "orders", in, "", nil, skipsOnError(test.takes))
			r.start(t)
			in <- msg

			if synctest.Wait(); test.cause != nil {
				recall(test.cause)
			}
			wait(2 * time.Hour)

			last := b.observed()[len(b.observed())-1]
			require.Equal(t, test.want, last.Outcome)
			if test.want != idempotency.Processed {
				require.ErrorContains(t, last.Err, cutShort)
			}
		})
	}
}
