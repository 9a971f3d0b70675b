package parking_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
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
					idem, err := idempotency.New(s.store, idempotency.WithLogger(s.log.Logger()))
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
