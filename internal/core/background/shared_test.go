package background_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/background"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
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
}
