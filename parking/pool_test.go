package parking_test

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Two handlers have the capacity of a batch handler, and their retries hang.
func TestRetriesLeaveConnectionsToTheBroker(t *testing.T) {
	t.Parallel()
	for poolSize, retries := range map[int32]int64{3: 1, 5: 3, 10: 4} {
		t.Run(fmt.Sprint("pool of ", poolSize), func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShopOn(t, pgtest.Config(t, poolSize), parking.WithBackoff(time.Second, time.Second))
				s.atOnce = 256
				var running atomic.Int64
				in := s.start(func(msg *message.Message) error {
					if !s.isFixed.Load() {
						return idempotency.Permanent(errBroken)
					}
					if strings.HasPrefix(msg.UUID, "bad") {
						running.Add(1)
						<-msg.Context().Done()
					}
					return nil
				})
				in.ship.send(ownKeys("bad", 5)...)
				in.bill.send(ownKeys("bad", 5)...)

				s.isFixed.Store(true)
				s.exec("update %s.idempotency_parked set state = 'retrying', due_at = id")
				<-time.After(15 * time.Second)

				require.Equal(t, retries, running.Load())
				in.ship.send("a1")
				s.awaitEffects("ship", "a1")
			})
		})
	}
}

func TestWaitForAConnectionUsesUpNoRetryAndNoLease(t *testing.T) {
	t.Parallel()
	for _, holder := range []string{"retry", "new event", "retry without Install"} {
		t.Run(holder, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, sub := newShopOn(t, pgtest.Config(t, 2), parking.WithBackoff(time.Second, time.Second), parking.WithRetries(0)), newFeed(t)
				s.leaveDue("a1", "b1")
				sub.atOnce, sub.owner = 8, sub
				s.outer = append(s.outer, middleware.Timeout(5*time.Second))
				if holder == "retry without Install" {
					idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(s.log.Logger()))
					require.NoError(t, err)
					s.claims, s.outer = nil, append(s.outer, idem.Middleware)
				}
				s.run(func(router *message.Router) {
					router.AddConsumerHandler("ship", "to-ship", s.lot().Subscriber("ship", sub), func(*message.Message) error {
						if !s.isFixed.Swap(true) {
							wait.Sleep(t.Context(), 30*time.Second)
						}
						return nil
					})
				})
				if holder == "new event" {
					sub.offer("c1")
				}

				<-time.After(25 * time.Second)

				var unharmed int
				require.NoError(t, s.pool.QueryRow(t.Context(), "select count(*) from idempotency_parked where failures = 1 and leases <= 1").Scan(&unharmed))
				require.Equal(t, 2, unharmed)
				s.awaitParked()
			})
		})
	}
}

// Each transaction that locks the handler's row raises its revision.
func TestBacklogDrainsInFewerTurnsThanItHasEvents(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const backlog = 80
		s := newShopOn(t, pgtest.Config(t, 6), parking.WithBackoff(time.Second, time.Second))
		s.leaveDue(ownKeys("order", backlog)...)
		s.exec("update %s.idempotency_parked set state = 'unavailable'")
		s.exec("update %s.idempotency_parked_name set revision = 0")
		s.atOnce = 16
		// The pause after the commit lets the workers finish at the same time.
		s.outer = append(s.outer, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				defer wait.Sleep(t.Context(), 100*time.Millisecond)
				return next(msg)
			}
		})

		s.start(succeed)

		s.awaitParked()
		var transactions int
		require.NoError(t, s.pool.QueryRow(t.Context(), "select revision from idempotency_parked_name where name = 'ship'").Scan(&transactions))
		require.Less(t, transactions, backlog)
	})
}

// Simulated time counts only the pauses of the handlers and the polls, so the ratio does not depend on the machine.
func TestSlowRetriesDoNotStarveAnotherHandler(t *testing.T) {
	t.Parallel()
	for name, race := range map[string]drainRace{
		"one key":                      {pool: 4, slowHandlers: 1, atOnce: 8},
		"many keys":                    {pool: 4, slowHandlers: 1, atOnce: 8, hasManyKeys: true},
		"no order":                     {pool: 4, slowHandlers: 1, atOnce: 8, option: parking.WithoutOrder()},
		"batches":                      {pool: 4, slowHandlers: 1, atOnce: 256, hasManyKeys: true, isBatch: true},
		"slow successes":               {pool: 4, slowHandlers: 1, atOnce: 8, succeeds: true},
		"retries that hang":            {pool: 4, slowHandlers: 1, atOnce: 8, slow: 25 * time.Second},
		"two slow handlers":            {pool: 4, slowHandlers: 2, atOnce: 8},
		"pool of 2":                    {pool: 2, slowHandlers: 1},
		"pool of 3":                    {pool: 3, slowHandlers: 1, atOnce: 8, hasManyKeys: true},
		"four slow handlers":           {pool: 10, slowHandlers: 4, atOnce: 16, hasManyKeys: true},
		"subscriber below the pool":    {pool: 10, slowHandlers: 2, atOnce: 4},
		"slow retries that came first": {pool: 4, slowHandlers: 1, atOnce: 8, waitsForAPerson: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var alone, beside time.Duration
			calm := race
			calm.slowHandlers = 0

			pgtest.Simulate(t, func(t *testing.T) { alone = calm.run(t) })
			pgtest.Simulate(t, func(t *testing.T) { beside = race.run(t) })

			t.Logf("%v alone, %v beside slow retries", alone, beside)
			require.LessOrEqual(t, beside, 5*alone)
		})
	}
}

// drainRace has a handler with a healthy backlog, beside handlers whose retries are slow.
type drainRace struct {
	pool                 int32
	slowHandlers, atOnce int
	// slow is the time of a slow retry, or 0 for 5 seconds.
	slow   time.Duration
	option parking.Option
	// With waitsForAPerson, the healthy handler has no retries until the slow ones have taken all connections.
	hasManyKeys, isBatch, succeeds, waitsForAPerson bool
}

// run returns how long the backlog takes after its handler was fixed. A new event must then succeed beside the slow retries.
func (r drainRace) run(t *testing.T) time.Duration {
	t.Helper()
	const backlog = 24
	s := newShopOn(t, pgtest.Config(t, r.pool), parking.WithBackoff(time.Second, time.Second))
	if r.option != nil {
		s.options = append(s.options, r.option)
	}
	var isSlow atomic.Bool
	var slowRetries, handled atomic.Int64
	drained, feeds := make(chan struct{}), make([]*feed, 1+r.slowHandlers)
	healthy := func(ctx context.Context, events int) error {
		switch {
		case !s.isFixed.Load() && r.waitsForAPerson:
			return idempotency.Permanent(errBroken)
		case !s.isFixed.Load():
			return errBroken
		}
		wait.Sleep(ctx, 100*time.Millisecond)
		if handled.Add(int64(events)) == backlog {
			close(drained)
		}
		return nil
	}
	slow := func(ctx context.Context, _ int) error {
		if !isSlow.Load() {
			return errBroken
		}
		slowRetries.Add(1)
		if wait.Sleep(ctx, cmp.Or(r.slow, 5*time.Second)); r.succeeds {
			return nil
		}
		return errBroken
	}
	s.run(func(router *message.Router) {
		handle := healthy
		for i := range feeds {
			feeds[i] = newFeed(t)
			feeds[i].atOnce, feeds[i].owner = r.atOnce, feeds[0]
			r.addHandler(router, fmt.Sprint("handler", i), parking.Wrap(feeds[i], s.options...), handle)
			handle = slow
		}
	})
	for i, id := range ownKeys("order", backlog) {
		if !r.hasManyKeys {
			id = fmt.Sprint("order", i)
		}
		feeds[0].send(id)
	}
	for _, f := range feeds[1:] {
		f.send(ownKeys("mail", 6)...)
	}
	isSlow.Store(true)
	<-time.After(4 * time.Second)

	s.isFixed.Store(true)
	if r.waitsForAPerson {
		s.exec("update %s.idempotency_parked set state = 'retrying', due_at = id where state = 'stuck'")
	}
	began := time.Now()
	<-drained
	took := time.Since(began)

	require.GreaterOrEqual(t, slowRetries.Load(), int64(min(r.slowHandlers, 1)))
	feeds[0].send("new1")
	await.Value(t, backlog+1, handled.Load)
	before := slowRetries.Load()
	await.True(t, func() bool { return r.slowHandlers == 0 || slowRetries.Load() > before }, "the slow retries must go on")
	return took
}

func (r drainRace) addHandler(router *message.Router, name string, sub message.Subscriber, handle func(ctx context.Context, events int) error) {
	if r.isBatch {
		idempotency.AddBatchHandler(router, name, name, sub, func(events []*message.Message) error { return handle(events[0].Context(), len(events)) })
		return
	}
	router.AddConsumerHandler(name, name, sub, func(msg *message.Message) error { return handle(msg.Context(), 1) })
}
