package display_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

func TestTimesUseTheLargestUnitThatFits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		require.Equal(t, "none", display.Ago(time.Time{}))
		require.Equal(t, "just now", display.Ago(time.Now().Add(time.Hour)))
		require.Equal(t, "just now", display.Ago(time.Now().Add(-59*time.Second)))
		require.Equal(t, "59 seconds", display.Span(59))

		for seconds, want := range map[int64]string{
			60: "1 minute", 3599: "59 minutes", 3600: "1 hour", 86_399: "23 hours", 86_400: "1 day",
		} {
			require.Equal(t, want, display.Span(seconds))
			require.Equal(t, want+" ago", display.Ago(time.Now().Add(-time.Duration(seconds)*time.Second)))
		}
	})
}
