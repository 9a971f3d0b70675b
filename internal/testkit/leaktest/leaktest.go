// Package leaktest fails a package's tests if they leave goroutines behind.
package leaktest

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// grace is how long goroutines may take to end. goleak alone waits less than half a second, and closed clients of pgx and Redis sleep
// for longer. It is shorter than the patience of other waits, so that a goroutine that only a timeout ends still counts as a leak.
const grace = 10 * time.Second

// IgnoreRefusedRouters ignores the goroutine that Watermill leaves behind when a router fails to start.
var IgnoreRefusedRouters = goleak.IgnoreAnyFunction("github.com/ThreeDotsLabs/watermill/message.(*Router).watchAllHandlersStopped.func1")

// Main runs the tests, and then waits for their goroutines to end. It also checks the lines that they logged. Call it
// from TestMain.
func Main(m *testing.M, ignored ...goleak.Option) {
	if m.Run() != 0 {
		return
	}
	if err := errors.Join(find(ignored...), logtest.CheckTidy()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func find(ignored ...goleak.Option) error {
	// The loop needs no pause, because Find waits between its own looks.
	for began := time.Now(); ; {
		if err := goleak.Find(ignored...); err == nil || time.Since(began) > grace {
			return err
		}
	}
}
