package background_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/background"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

var errDown = errors.New("down")

func inBubble(t *testing.T, name string, test func(t *testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, test)
	})
}

// purges runs purges on one queue, and checks that their steps never overlap.
type purges struct {
	t       *testing.T
	queue   *background.Queue
	running atomic.Int64
	wg      sync.WaitGroup
}

func newPurges(t *testing.T) *purges {
	t.Helper()
	p := &purges{t: t, queue: background.NewQueue()}
	t.Cleanup(p.wg.Wait)
	return p
}

// start begins a purge, and returns the number of steps that it has left.
func (p *purges) start(steps int64, each time.Duration) *atomic.Int64 {
	var left atomic.Int64
	left.Store(steps)

	p.wg.Go(func() {
		_ = p.queue.Repeat(background.WithQueue(p.t.Context()), func(ctx context.Context) (bool, error) {
			if p.running.Add(1) > 1 {
				p.t.Error("two steps overlap")
			}
			defer p.running.Add(-1)

			if !wait.Sleep(ctx, each) {
				return false, ctx.Err()
			}
			return left.Add(-1) == 0, nil
		})
	})
	synctest.Wait()
	return &left
}

func TestQueue(t *testing.T) {
	t.Parallel()

	inBubble(t, "BacklogsGiveWay", func(t *testing.T) {
		p := newPurges(t)
		for range 100 {
			p.start(1e9, 10*time.Millisecond)
		}

		small := p.start(1, time.Millisecond)
		<-time.After(2 * limits.PurgeRound)

		require.Zero(t, small.Load())
	})

	inBubble(t, "BlockedPurgesLeaveTimeForABacklog", func(t *testing.T) {
		p := newPurges(t)
		for range 10 {
			p.start(1, time.Hour)
		}

		backlog := p.start(600, 100*time.Millisecond)
		<-time.After(4 * time.Minute)

		require.Zero(t, backlog.Load())
	})

	inBubble(t, "SlowStepsFinishBesideABacklog", func(t *testing.T) {
		p := newPurges(t)
		p.start(1e9, time.Second)

		slow := p.start(3, time.Minute)
		<-time.After(limits.BackgroundTimeout)

		require.Zero(t, slow.Load())
	})

	inBubble(t, "LonePurgeIsNotInterrupted", func(t *testing.T) {
		slow := newPurges(t).start(1, time.Minute)

		<-time.After(time.Minute + time.Second)

		require.Zero(t, slow.Load())
	})

	inBubble(t, "OutlastsErrorsPanicsAndDeafDrivers", func(t *testing.T) {
		p, ctx := newPurges(t), background.WithQueue(t.Context())
		require.ErrorIs(t, p.queue.Do(ctx, func(context.Context) error { return errDown }), errDown)
		require.Panics(t, func() { _ = p.queue.Do(ctx, func(context.Context) error { panic("driver") }) })
		p.wg.Go(func() {
			_ = p.queue.Do(ctx, func(context.Context) error { <-time.After(time.Hour); return nil })
		})
		synctest.Wait()

		small := p.start(1, time.Millisecond)
		<-time.After(time.Minute)

		require.Zero(t, small.Load())
	})
}
