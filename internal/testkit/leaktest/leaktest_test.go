package leaktest

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestOnlyAGoroutineThatStaysIsALeak(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		others := goleak.IgnoreCurrent()

		go func() { <-time.After(time.Second) }()
		require.NoError(t, find(others))

		go func() { <-t.Context().Done() }()
		require.ErrorContains(t, find(others), "found unexpected goroutines")
	})
}
