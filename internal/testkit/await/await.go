// Package await lets tests wait for something to happen, so that no result depends on the speed of the machine.
package await

import (
	"context"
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
	var last T
	// The pauses grow, so that a long wait leaves the processor to what it waits for.
	for changed, pause := time.Now(), 5*time.Millisecond; ; pause = min(pause*3/2, 200*time.Millisecond) {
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
		<-time.After(pause)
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

// Unhurried returns a context below which no timeout ever expires, for code whose own time limits a slow machine would exceed.
// It works because [context.WithTimeout] starts no timer if the parent reports an earlier deadline. Code that reads that deadline
// finds that it has passed.
func Unhurried(ctx context.Context) context.Context { return unhurried{ctx} }

type unhurried struct {
	context.Context
}

func (unhurried) Deadline() (time.Time, bool) { return time.Time{}, true }
