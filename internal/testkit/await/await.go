// Package await lets tests wait for something to happen, so that no result depends on the speed of the machine.
package await

import (
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Patience is how long a test waits without any progress. Only a test that fails waits that long.
const Patience = 2 * time.Minute

// Value polls until get returns want. It fails the test if the result of get has not changed for [Patience].
func Value[T any](tb testing.TB, want T, get func() T, msgAndArgs ...any) {
	tb.Helper()
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	var last T
	for changed := time.Now(); ; <-poll.C {
		got := get()
		switch {
		case reflect.DeepEqual(want, got):
			return
		case !reflect.DeepEqual(last, got):
			last, changed = got, time.Now()
		case time.Since(changed) > Patience:
			require.Equal(tb, want, got, msgAndArgs...)
			return
		}
	}
}

// True polls until the condition holds.
func True(tb testing.TB, condition func() bool, msgAndArgs ...any) {
	tb.Helper()
	Value(tb, true, condition, msgAndArgs...)
}

// Receive waits for a value, or for the channel to close.
func Receive[T any](tb testing.TB, from <-chan T) (value T) {
	tb.Helper()
	select {
	case value = <-from:
	case <-time.After(Patience):
		require.FailNow(tb, "nothing arrived on the channel")
	}
	return value
}
