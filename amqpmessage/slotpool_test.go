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

func newBusyHandler(ctx context.Context, share *slotShare) *busyHandler {
	h := &busyHandler{finishes: make(chan struct{})}
	for range 10 {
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

		first := newBusyHandler(t.Context(), a)
		require.EqualValues(t, 3, first.running.Load(), "a quarter is left to the others")

		second := newBusyHandler(t.Context(), b)
		third := newBusyHandler(t.Context(), c)
		require.EqualValues(t, 1, second.running.Load())
		require.Zero(t, third.running.Load(), "the pool is full")

		first.finishOne()
		first.finishOne()
		require.EqualValues(t, 1, third.running.Load(), "the handlers take turns")

		fourth := newBusyHandler(t.Context(), d)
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
		newBusyHandler(ctx, stopped)
		cancel()
		stopped.leave()

		alone := newBusyHandler(t.Context(), joinSlotPool(limit))

		require.EqualValues(t, 4, alone.running.Load())
	})
}
