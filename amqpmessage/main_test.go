package amqpmessage_test

import (
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

// TestMain gives goroutines ten seconds to end, because goleak alone waits less than half a second.
func TestMain(m *testing.M) {
	if m.Run() != 0 {
		return
	}
	for began := time.Now(); ; {
		err := goleak.Find()
		if err == nil {
			return
		}
		if time.Since(began) > 10*time.Second {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}
}

// patience is how long a test waits for something that must happen. Only a test that fails waits that long.
const patience = 2 * time.Minute

func await(t *testing.T, condition func() bool, msgAndArgs ...any) {
	t.Helper()
	for began := time.Now(); !condition(); <-time.After(10 * time.Millisecond) {
		require.Less(t, time.Since(began), patience, msgAndArgs...)
	}
}

func receive[T any](t *testing.T, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(patience):
		require.FailNow(t, "nothing came")
	}
	return value
}
