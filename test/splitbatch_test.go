package idempotency_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/install"
)

func TestSplitBatch(t *testing.T) {
	t.Parallel()

	for _, at := range []int{0, 1, 100, 255} {
		inBubble(t, fmt.Sprint("FindsTheBadEventInFewTransactions/", at), func(t *testing.T) {
			b, ids := setupBatching(t), numbers(0, 256)
			b.then, ids[at] = failOnBad, "bad"

			b.together(orders(ids...)...)

			require.Equal(t, slices.Delete(ids, at, at+1), b.mem.Effects()[1:])
			require.Equal(t, []string{"failed in 1"}, b.attempts("bad"))
			require.LessOrEqual(t, len(b.called()), 12)
			require.Len(t, b.logs.With(batchFailed), 1)
		})
	}

	inBubble(t, "RunsNothingSideBySide", func(t *testing.T) {
		b, ids, calls := setupBatching(t), numbers(0, 256), &gauge{}
		ids[3], ids[200] = "bad", "bad too"
		b.then = func(msgs []*message.Message) error { calls.hold(400 * time.Millisecond); return failOnBad(msgs) }

		b.send(order("lone"))
		b.send(orders(ids...)...)
		wait(time.Second)
		b.send(orders("next", "batch")...)
		wait(time.Minute)

		require.Len(t, b.mem.Effects(), 257)
		require.Equal(t, 1, calls.peak())
	})

	inBubble(t, "GivesUpIfAllPartsFailAndStaysWithinThePool", func(t *testing.T) {
		b, calls := newBatching(t), &gauge{}
		b.middleware(t, pooledStore{b.store, b.store}).Install(b.Router)
		b.add("count")
		b.then = func([]*message.Message) error { calls.hold(step); return errPaper }
		b.start(t)

		b.together(orders(numbers(0, 256)...)...)

		require.Len(t, b.attempts("255"), 4, "only its own attempts count")
		require.Less(t, len(b.called()), 4*257+60)
		require.Contains(t, []int{3, 4}, calls.peak())
	})

	inBubble(t, "WaitsOnlyOnceForALongTimeout", func(t *testing.T) {
		b := newBatching(t)
		b.AddMiddleware(middleware.Timeout(20 * time.Second))
		b.middleware(t, b.store).Install(b.Router)
		b.add("count")
		b.then = func(msgs []*message.Message) error {
			if failOnBad(msgs) != nil {
				<-msgs[0].Context().Done()
			}
			return failOnBad(msgs)
		}
		b.start(t)

		b.together(orders(append([]string{"bad"}, numbers(0, 100)...)...)...)

		require.Len(t, b.mem.Effects(), 101)
	})
}

func TestWaitForAConnection(t *testing.T) {
	t.Parallel()

	for name, isInstalled := range map[string]bool{"Install": true, "Middleware": false} {
		inBubble(t, "LeavesTheHandlerItsWholeTimeout/"+name, func(t *testing.T) {
			b, r, in := setup(t), newRouter(t), make(eagerSubscriber)
			b.store.claim = func(context.Context, idempotency.Claim) error { <-time.After(900 * time.Millisecond); return nil }
			r.AddMiddleware(middleware.Timeout(time.Second))
			if isInstalled {
				b.Install(r.Router)
			} else {
				r.AddMiddleware(b.Middleware.Middleware)
			}
			granted := make(chan time.Duration, 1)
			r.AddConsumerHandler("label", "orders", in, func(msg *message.Message) error {
				began := time.Now()
				<-msg.Context().Done()
				granted <- time.Since(began)
				return nil
			})
			r.start(t)

			in <- order("1")

			require.Equal(t, time.Second, <-granted)
		})
	}
}

// pooledStore has four connections for events.
type pooledStore struct {
	idempotency.Store
	batches idempotency.BatchStore
}

func (pooledStore) Traits() install.StoreTraits { return install.StoreTraits{MaxTransactions: 4} }

func (s pooledStore) ClaimBatch(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	return s.batches.ClaimBatch(ctx, claims)
}

// gauge counts the calls that run at once.
type gauge struct {
	mu        sync.Mutex
	now, most int
}

func (g *gauge) hold(d time.Duration) {
	g.add(1)
	<-time.After(d)
	g.add(-1)
}

func (g *gauge) peak() int { return g.add(0) }

func (g *gauge) add(n int) (most int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.now += n
	g.most = max(g.most, g.now)
	return g.most
}

func numbers(from, to int) (ids []string) {
	for i := from; i < to; i++ {
		ids = append(ids, fmt.Sprint(i))
	}
	return ids
}

func failOnBad(msgs []*message.Message) error {
	if strings.Contains(fmt.Sprint(eventIDs(msgs)), "bad") {
		return idempotency.Permanent(errPaper)
	}
	return nil
}
