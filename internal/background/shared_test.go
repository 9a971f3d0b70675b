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
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

func TestShared(t *testing.T) {
	t.Parallel()
	polling := func(ctx context.Context) context.Context {
		return background.WithPoll(ctx, background.NewPoll(time.Minute))
	}
	current := func() (string, error) { return "current", nil }

	inBubble(t, "SharesAnErrorForOneRound", func(t *testing.T) {
		s := background.NewShared[int, string]()
		_, _ = s.Get(polling(t.Context()), 0, func() (string, error) { return "", errDown })

		_, err := s.Get(polling(t.Context()), 0, current)
		require.ErrorIs(t, err, errDown)

		<-time.After(time.Minute)
		_, err = s.Get(polling(t.Context()), 0, current)
		require.NoError(t, err)
	})

	inBubble(t, "HandlerThatStopsFailsNoOther", func(t *testing.T) {
		s := background.NewShared[int, string]()
		ctx, stop := context.WithCancel(t.Context())
		_, _ = s.Get(polling(ctx), 0, func() (string, error) { stop(); return "", ctx.Err() })

		_, err := s.Get(polling(t.Context()), 0, current)

		require.NoError(t, err)
	})

	inBubble(t, "LateResultReplacesNoNewerOne", func(t *testing.T) {
		s := background.NewShared[int, string]()
		ctx, cancel := context.WithTimeout(polling(t.Context()), time.Second)
		defer cancel()
		go func() {
			_, _ = s.Get(ctx, 0, func() (string, error) { <-time.After(20 * time.Second); return "old", nil })
		}()
		synctest.Wait()

		for range 2 {
			got, err := s.Get(polling(t.Context()), 0, current)
			require.NoError(t, err)
			require.Equal(t, "current", got)
			<-time.After(20 * time.Second)
		}
	})

	inBubble(t, "KeepsOneResultPerKeyAndRound", func(t *testing.T) {
		s, queries := background.NewShared[string, int](), 0
		get := func(ctx context.Context, key string) int {
			n, err := s.Get(ctx, key, func() (int, error) { queries++; return queries, nil })
			require.NoError(t, err)
			return n
		}
		early := polling(t.Context())
		require.Equal(t, []int{1, 2}, []int{get(early, "a"), get(early, "b")})
		require.Equal(t, 3, get(t.Context(), "a"), "only polls share")

		<-time.After(time.Minute - 1)
		require.Equal(t, []int{1, 2}, []int{get(polling(t.Context()), "a"), get(polling(t.Context()), "b")})

		<-time.After(1)
		require.Equal(t, 4, get(polling(t.Context()), "a"))
		require.Equal(t, 5, get(early, "b"), "earlier rounds are forgotten")
		require.Equal(t, 6, get(early, "a"), "a clock that was set back must not freeze the result")
	})

	inBubble(t, "FreshPollsShareOnlyALaterQuery", func(t *testing.T) {
		s, got := background.NewShared[int, int64](), make([]int64, 4)
		var queries atomic.Int64
		var wg sync.WaitGroup

		for i := range got {
			wg.Go(func() {
				ctx := background.WithPoll(t.Context(), background.NewFreshPoll(time.Minute))
				got[i], _ = s.Get(ctx, 0, func() (int64, error) { <-time.After(time.Second); return queries.Add(1), nil })
			})
			synctest.Wait()
		}
		wg.Wait()

		require.Equal(t, []int64{1, 2, 2, 2}, got)
	})

	inBubble(t, "SharesATimeout", func(t *testing.T) {
		s := background.NewShared[int, string]()
		ctx, cancel := context.WithTimeout(polling(t.Context()), time.Second)
		defer cancel()
		_, _ = s.Get(ctx, 0, func() (string, error) { <-ctx.Done(); return "", ctx.Err() })

		_, err := s.Get(polling(t.Context()), 0, current)

		require.ErrorIs(t, err, context.DeadlineExceeded)
	})

	inBubble(t, "HungQueryPassesItsTurnOnOnce", func(t *testing.T) {
		s := background.NewShared[int, string]()
		get := func(timeout, takes time.Duration) error {
			ctx, cancel := context.WithTimeout(polling(t.Context()), timeout)
			defer cancel()

			_, err := s.Get(ctx, 0, func() (string, error) { <-time.After(takes); return "", nil })
			return err
		}
		var wg sync.WaitGroup
		defer wg.Wait()

		wg.Go(func() { _ = get(time.Second, 2*limits.CleanupTimeout) })
		synctest.Wait()
		require.ErrorIs(t, get(limits.CleanupTimeout, 1), context.DeadlineExceeded, "the driver gets time to clean up")

		wg.Go(func() { _ = get(time.Hour, time.Minute) })
		synctest.Wait()
		require.ErrorIs(t, get(30*time.Second, 1), context.DeadlineExceeded, "the second query still has the turn")
	})

	inBubble(t, "OutlastsAPanic", func(t *testing.T) {
		s := background.NewShared[int, string]()
		require.Panics(t, func() { _, _ = s.Get(polling(t.Context()), 0, func() (string, error) { panic("driver") }) })

		got, err := s.Get(polling(t.Context()), 0, current)

		require.NoError(t, err)
		require.Equal(t, "current", got)
	})

	inBubble(t, "OnlySharedPollsMeet", func(t *testing.T) {
		<-time.After(20 * time.Second)
		poll := background.NewPoll(time.Minute)
		require.Equal(t, time.Minute, poll.Delay())

		_, _ = background.NewShared[int, string]().Get(background.WithPoll(t.Context(), poll), 0, current)

		require.Equal(t, 40*time.Second, poll.Delay())

		<-time.After(time.Minute)
		require.Positive(t, poll.Delay())
	})
}

func TestHedge(t *testing.T) {
	t.Parallel()
	taking := func(duration time.Duration, value string, err error) background.Try[string] {
		return func(ctx context.Context) (string, error) {
			if !wait.Sleep(ctx, duration) {
				return "", ctx.Err()
			}
			return value, err
		}
	}

	for name, tries := range map[string][2]background.Try[string]{
		"DeadConnection":   {taking(time.Hour, "late", nil), taking(time.Second, "wanted", nil)},
		"BrokenConnection": {taking(time.Second, "", errDown), taking(time.Second, "wanted", nil)},
		"BusyPool":         {taking(time.Minute, "wanted", nil), taking(time.Minute, "late", nil)},
		"SecondTryFails":   {taking(time.Minute, "wanted", nil), taking(time.Second, "", errDown)},
	} {
		inBubble(t, name, func(t *testing.T) {
			got, err := background.Hedge(t.Context(), tries[0], tries[1])

			require.NoError(t, err)
			require.Equal(t, "wanted", got)
		})
	}

	const second, timeout = time.Second, 10 * time.Minute
	works, fails, hangs := taking(second, "", nil), taking(second, "", errDown), taking(time.Hour, "", nil)
	errEarlier := errors.New("earlier")

	for name, test := range map[string]struct {
		first, second background.Try[string]
		timeout, took time.Duration
		tries         int64
		err           error
	}{
		"QuickSuccessTakesOneTry": {works, works, timeout, second, 1, nil},
		"FailureIsRetriedAtOnce":  {fails, works, timeout, 2 * second, 2, nil},
		"PanicIsAFailure":         {func(context.Context) (string, error) { panic("driver") }, works, timeout, second, 2, nil},
		"SlowTryIsCanceled":       {hangs, works, timeout, limits.HedgeDelay + second, 2, nil},
		"BothFailQuickly":         {taking(second, "", errEarlier), fails, timeout, 2 * second, 2, errDown},
		"BothFailSlowly":          {taking(time.Minute, "", errDown), taking(second, "", errEarlier), timeout, time.Minute, 2, errDown},
		"BothHang":                {hangs, hangs, timeout, timeout, 2, context.DeadlineExceeded},
		"CallerGivesUp":           {hangs, works, second, second, 1, context.DeadlineExceeded},
	} {
		inBubble(t, name, func(t *testing.T) {
			var begun, ended atomic.Int64
			counting := func(try background.Try[string]) background.Try[string] {
				return func(ctx context.Context) (string, error) {
					begun.Add(1)
					defer ended.Add(1)
					return try(ctx)
				}
			}
			ctx, cancel := context.WithTimeout(t.Context(), test.timeout)
			defer cancel()
			start := time.Now()

			_, err := background.Hedge(ctx, counting(test.first), counting(test.second))
			synctest.Wait()

			require.ErrorIs(t, err, test.err)
			require.Equal(t, test.took, time.Since(start))
			require.Equal(t, test.tries, begun.Load())
			require.Equal(t, test.tries, ended.Load())
		})
	}
}
