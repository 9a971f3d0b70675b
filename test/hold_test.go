package idempotency_test

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// enforcingStore lets the MemStore refuse a paused handler's claims, and counts the refusals.
// It doesn't embed the MemStore, because the middleware sends no batches to such a wrapper.
type enforcingStore struct {
	customStore
	mem     *idempotencytest.MemStore
	latency time.Duration

	refusals, batches atomic.Int64
}

func (s *enforcingStore) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	<-time.After(s.latency)
	tx, record, err := s.mem.Claim(ctx, c)
	return tx, record, s.count(err)
}

func (s *enforcingStore) ClaimBatch(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	s.batches.Add(1)
	<-time.After(s.latency)
	tx, records, err := s.mem.ClaimBatch(ctx, claims)
	return tx, records, s.count(err)
}

func (s *enforcingStore) count(err error) error {
	if errors.Is(err, pause.ErrRefused) {
		s.refusals.Add(1)
	}
	return err
}

// enforced is a service without WithPause and without retries, which dead-letters any failure.
type enforced struct {
	*pausable
	db   *enforcingStore
	dead *topic

	// setbacks counts the results other than a first attempt that succeeds.
	setbacks atomic.Int64
}

func newEnforced(t *testing.T) *enforced {
	t.Helper()
	e := &enforced{pausable: newPausable(t)}
	e.db = &enforcingStore{customStore: e.store, mem: e.store.MemStore}
	e.Middleware = e.newMiddleware(e.db)
	dead, poison := poisonQueue(t)
	e.dead = dead
	e.AddMiddleware(poison)
	return e
}

func (e *enforced) newMiddleware(store idempotency.Store, opts ...idempotency.Option) *idempotency.Middleware {
	idem, err := idempotency.New(store, append(opts, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(e.logs.Brief()),
		idempotency.WithRetries(0), idempotency.WithObservers(func(_ context.Context, r idempotency.Result) {
			if r.Outcome != idempotency.Processed || r.Attempt != 1 {
				e.setbacks.Add(1)
			}
		}))...)
	require.NoError(e.t, err)
	return idem
}

func TestRefusedEventsWaitQuietly(t *testing.T) {
	t.Parallel()
	nested := func(e *enforced, isSwallowed bool) {
		inner := e.newMiddleware(e.db, idempotency.WithSubscriberID("shipping")).Middleware(createLabel)
		e.Install(e.Router)
		e.AddConsumerHandler("outer", "orders", e.channel, func(msg *message.Message) error {
			part := order("part of " + msg.UUID)
			part.SetContext(msg.Context())
			if _, err := inner(part); !isSwallowed {
				return err
			}
			return nil
		})
	}

	for name, add := range map[string]func(e *enforced){
		"Plain": func(e *enforced) {
			e.Install(e.Router)
			e.addConsumer("shipping", "orders", createLabel)
		},
		"Timeout": func(e *enforced) {
			e.AddMiddleware(middleware.Timeout(time.Second))
			e.Install(e.Router)
			e.addConsumer("shipping", "orders", createLabel)
		},
		"WithoutInstall": func(e *enforced) {
			e.AddMiddleware(e.Middleware.Middleware)
			e.addConsumer("shipping", "orders", createLabel)
		},
		"Batches": func(e *enforced) {
			// A batch fills up while the first event is being claimed.
			e.db.latency = time.Millisecond
			e.Install(e.Router)
			idempotency.AddBatchHandler(e.Router, "shipping", "orders", e.eager(), func(msgs []*message.Message) error {
				for _, msg := range msgs {
					_, _ = createLabel(msg)
				}
				return nil
			})
		},
		"Nested":          func(e *enforced) { nested(e, false) },
		"NestedSwallowed": func(e *enforced) { nested(e, true) },
	} {
		inBubble(t, name, func(t *testing.T) {
			e := newEnforced(t)
			add(e)
			e.addConsumer("billing", "invoices", createLabel)
			e.start(t)
			e.must("pause shipping")

			require.NoError(t, e.channel.Publish("orders", order("1"), order("2"), order("3"), order("4"), order("5")))
			e.publish(t, "invoices", order("6"))
			wait(time.Hour)

			require.Len(t, e.store.Effects(), 1)
			require.NoError(t, e.Health())
			require.LessOrEqual(t, e.db.refusals.Load(), int64(5))
			require.LessOrEqual(t, e.store.lookups.Load(), int64(time.Hour/limits.PauseInterval))

			e.must("resume shipping")
			wait(2 * limits.PauseInterval)

			require.Len(t, e.store.Effects(), 6)
			require.Equal(t, name == "Batches", e.db.batches.Load() > 0)
			require.Zero(t, e.setbacks.Load())
			require.Empty(t, e.dead.uuids())
			require.Equal(t, []string{isPaused, isResumed}, e.logs.With("the handler "))
			require.Empty(t, append(e.logs.With("error:"), e.logs.With("failed")...))
		})
	}
}

// eager delivers the topic's messages without waiting for acks.
func (e *enforced) eager() message.Subscriber {
	return closure(func(ctx context.Context, topic string) (<-chan *message.Message, error) {
		in, err := e.channel.Subscribe(ctx, topic)
		out := make(chan *message.Message)
		go func() {
			defer close(out)
			for msg := range in {
				out <- msg.Copy()
				msg.Ack()
			}
		}()
		return out, err
	})
}

func TestRefusedEvent(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, handler message.HandlerFunc) (*enforced, eagerSubscriber) {
		t.Helper()
		e, in := newEnforced(t), make(eagerSubscriber)
		e.Install(e.Router)
		e.AddHandler("shipping", "orders", in, "labels", &topic{}, handler)
		e.start(t)
		e.must("pause shipping")
		return e, in
	}

	inBubble(t, "LendsOutSlotsAndTakesThemBack", func(t *testing.T) {
		var running, most atomic.Int64
		e, in := start(t, handlerOf(func() error {
			most.Store(max(most.Load(), running.Add(1)))
			defer running.Add(-1)
			<-time.After(time.Second)
			return nil
		}))
		slots := make(chan struct{}, 1)
		setNeeded := func(isNeeded bool) {
			if isNeeded {
				slots <- struct{}{}
			} else {
				<-slots
			}
		}

		for i := range 10 {
			setNeeded(true)
			msg := message.NewMessageWithContext(context.WithValue(t.Context(), contract.SlotKey{}, setNeeded), strconv.Itoa(i), nil)
			in <- msg
			go func() { <-msg.Acked(); setNeeded(false) }()
		}
		wait(time.Minute)
		require.Empty(t, slots)
		require.EqualValues(t, 1, e.db.refusals.Load(), "later events don't even try")

		e.must("resume shipping")

		e.requireEffects(10)
		require.EqualValues(t, 1, most.Load())
	})

	inBubble(t, "RedeliveriesAreNoProblem", func(t *testing.T) {
		e, in := start(t, createLabel)

		for range 60 {
			msg, recall := recallable(t, "1")
			in <- msg
			wait(30 * time.Second)
			recall(nil)
			<-msg.Nacked()
		}

		require.NoError(t, e.Health())
		require.Empty(t, e.logs.With("error:"))
		require.Empty(t, e.dead.uuids())

		// No event was waiting when the pause ended.
		e.must("resume shipping")
		in <- order("1")
		e.requireEffects(1)
	})

	inBubble(t, "ReturnsAMessageWhosePartitionIsLost", func(t *testing.T) {
		_, in := start(t, createLabel)
		var isLost atomic.Bool
		msg := message.NewMessageWithContext(context.WithValue(t.Context(), contract.LostKey{}, isLost.Load), "1", nil)
		in <- msg
		wait(time.Minute)

		isLost.Store(true)

		wait(time.Minute)
		require.False(t, msg.Ack(), "the message has been nacked")
	})

	inBubble(t, "EndsWithoutAnOperator", func(t *testing.T) {
		e := newEnforced(t)
		e.newMiddleware(struct{ idempotency.Store }{e.db}).Install(e.Router)
		e.addConsumer("shipping", "orders", createLabel)
		e.start(t)
		e.must("pause shipping")
		e.publish(t, "orders", order("1"))
		e.requireEffects(0)

		e.must("resume shipping")

		e.requireEffects(1)
		require.Zero(t, e.setbacks.Load())
	})
}
