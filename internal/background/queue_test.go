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

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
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

	inBubble(t, "EndedPurgesInterruptNoOther", func(t *testing.T) {
		p := newPurges(t)
		p.start(1, time.Millisecond)
		require.Error(t, p.queue.Do(background.WithQueue(t.Context()), func(context.Context) error { return errDown }))

		slow := p.start(1, time.Minute)
		<-time.After(time.Minute + time.Second)

		require.Zero(t, slow.Load())
	})

	inBubble(t, "LatePurgeInterruptsAnOverdueStep", func(t *testing.T) {
		p := newPurges(t)
		p.start(1, time.Hour)
		<-time.After(time.Minute)

		small := p.start(1, time.Millisecond)
		<-time.After(limits.PurgeRound + time.Second)

		require.Zero(t, small.Load())
	})

	inBubble(t, "SlowPurgeKeepsItsLongerTimeout", func(t *testing.T) {
		const steps, each = 10, limits.PurgeStepTimeout + time.Second
		p := newPurges(t)
		p.start(1e9, time.Second)

		slow := p.start(steps, each)
		<-time.After((steps + 1) * (each + limits.PurgeRound))

		require.Zero(t, slow.Load())
	})

	inBubble(t, "StepThatSucceedsLateIsNotRepeated", func(t *testing.T) {
		p, steps := newPurges(t), 0
		p.start(1e9, time.Second)

		err := p.queue.Do(background.WithQueue(t.Context()), func(ctx context.Context) error {
			steps++
			wait.Sleep(ctx, time.Minute)
			return nil
		})

		require.NoError(t, err)
		require.Equal(t, 1, steps)
	})

	inBubble(t, "FirstErrorEndsAPurge", func(t *testing.T) {
		for _, ctx := range []context.Context{t.Context(), background.WithQueue(t.Context())} {
			steps := 0

			err := background.NewQueue().Repeat(ctx, func(context.Context) (bool, error) {
				if steps++; steps == 3 {
					return false, errDown
				}
				return steps > 3, nil
			})

			require.ErrorIs(t, err, errDown)
			require.Equal(t, 3, steps)
		}
	})

	// The deadlines fall on the wait for a turn, the step, the wait for another retry and the pause.
	inBubble(t, "PurgeFailsAtItsDeadline", func(t *testing.T) {
		for timeout := time.Second / 2; timeout < 40*time.Second; timeout += time.Second {
			p := newPurges(t)
			p.start(1, time.Hour)
			ctx, cancel := context.WithTimeout(background.WithQueue(t.Context()), timeout)

			err := p.queue.Do(ctx, func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
			cancel()

			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.Equal(t, timeout, background.QueuedFor(ctx))
		}
	})

	inBubble(t, "OperatorNeitherWaitsNorIsInterrupted", func(t *testing.T) {
		p, start := newPurges(t), time.Now()
		p.start(1, time.Hour)

		err := p.queue.Do(t.Context(), func(ctx context.Context) error { <-time.After(time.Minute); return ctx.Err() })

		require.NoError(t, err)
		require.Equal(t, time.Minute, time.Since(start))
		require.Zero(t, background.QueuedFor(t.Context()))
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
