package background_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/background"
)

// counter is a query that returns how often it has run.
type counter struct {
	runs int
	err  error
}

func (c *counter) query() (int, error) {
	c.runs++
	return c.runs, c.err
}

func TestStartupSharesOnlyRecentSuccesses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := counter{err: errors.New("the database is down")}
		ctx := background.WithStartup(t.Context(), &background.Startup{})
		get := func(ctx context.Context, key string) int {
			value, _ := background.Once(ctx, key, c.query)
			return value
		}

		require.Equal(t, 1, get(ctx, "a"))
		c.err = nil
		require.Equal(t, 2, get(ctx, "a"), "after an error")
		require.Equal(t, 2, get(ctx, "a"))
		require.Equal(t, 3, get(ctx, "b"))
		require.Equal(t, 4, get(background.WithStartup(ctx, &background.Startup{}), "a"))
		require.Equal(t, 5, get(t.Context(), "a"))

		<-time.After(time.Minute)
		require.Equal(t, 6, get(ctx, "a"))
	})
}

func TestFreshPollsOfAStartupShareARound(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := counter{err: errors.New("the database is down")}
		shared, startup := background.NewShared[string, int](), &background.Startup{}
		get := func(startup *background.Startup) int {
			ctx := background.WithPoll(background.WithStartup(t.Context(), startup), background.NewFreshPoll(time.Minute))
			value, _ := shared.Get(ctx, "a", c.query)
			return value
		}

		require.Equal(t, 1, get(startup))
		c.err = nil
		require.Equal(t, 2, get(startup), "after an error")
		require.Equal(t, 2, get(startup))

		<-time.After(time.Minute)
		require.Equal(t, 3, get(startup), "in the next round")
		require.Equal(t, 4, get(&background.Startup{}))
		require.Equal(t, 5, get(nil))
		require.Equal(t, 6, get(nil))
	})
}
