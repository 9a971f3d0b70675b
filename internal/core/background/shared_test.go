package background_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/background"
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
