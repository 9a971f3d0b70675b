package amqpmessage

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// busyHandler keeps each slot that it gets until the test releases one.
type busyHandler struct {
	running  atomic.Int64
	finishes chan struct{}
}

func newBusyHandler(ctx context.Context, share *slotShare, messages int) *busyHandler {
	h := &busyHandler{finishes: make(chan struct{})}
	for range messages {
		go func() {
			release := share.acquire(ctx)
			if release == nil {
				return
			}
			defer release()

			h.running.Add(1)
			defer h.running.Add(-1)
			select {
			case <-h.finishes:
			case <-ctx.Done():
			}
		}()
	}
	synctest.Wait()
	return h
}

func (h *busyHandler) finishOne() {
	h.finishes <- struct{}{}
	synctest.Wait()
}

func TestSlowHandlersDoNotStarveTheOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limit := &contract.Limit{Slots: make(chan struct{}, 4)}
		a, b, c, d := joinSlotPool(limit), joinSlotPool(limit), joinSlotPool(limit), joinSlotPool(limit)

		first := newBusyHandler(t.Context(), a, 10)
		require.EqualValues(t, 3, first.running.Load(), "a quarter is left to the others")

		second := newBusyHandler(t.Context(), b, 10)
		third := newBusyHandler(t.Context(), c, 10)
		require.EqualValues(t, 1, second.running.Load())
		require.Zero(t, third.running.Load(), "the pool is full")

		first.finishOne()
		first.finishOne()
		require.EqualValues(t, 1, third.running.Load(), "the handlers take turns")

		fourth := newBusyHandler(t.Context(), d, 10)
		require.Zero(t, fourth.running.Load())
		<-time.After(starvationTimeout)
		synctest.Wait()
		fourth.finishOne()
		require.EqualValues(t, 1, fourth.running.Load(), "a stalled pool lets an idle handler go on")
		require.EqualValues(t, 4, first.running.Load()+second.running.Load()+third.running.Load())
	})
}

func TestAHandlerThatIsAloneGetsEverySlot(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limit := &contract.Limit{Slots: make(chan struct{}, 4)}
		ctx, cancel := context.WithCancel(t.Context())
		stopped := joinSlotPool(limit)
		newBusyHandler(ctx, stopped, 10)
		cancel()
		stopped.leave()

		alone := newBusyHandler(t.Context(), joinSlotPool(limit), 10)

		require.EqualValues(t, 4, alone.running.Load())
	})
}
