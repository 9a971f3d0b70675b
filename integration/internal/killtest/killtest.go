// Package killtest is the rig of the tests that kill services and their servers while events flow.
//
// A service is a child process, which is the test program run again. A test starts a [Fleet] of them, kills some, and waits for the
// effects. [Run.Judge] counts those that are lost, doubled or out of order. By default each test is short. Two flags change that:
//
//	go test ./integration/kills/order -kills=300 -seed=0
//
// The seed fixes the choices, such as keys, victims and pauses. It cannot fix the moment at which a kill meets a process.
package killtest

import (
	"context"
	"flag"
	"hash/crc32"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

var (
	killsFlag = flag.Int("kills", 0, "number of kills in each test; 0 makes each test short")
	seedFlag  = flag.Uint64("seed", 1, "seed of all random choices; 0 chooses a new one")
)

var raceReport = regexp.MustCompile(`(?s)WARNING: DATA RACE.*?={18}\n`)

// Run is a test with kills.
type Run struct {
	*testing.T
	Kills  int
	Random Random

	// Patience is how long [Run.Await] waits without progress, and Poll is its pause between two looks.
	Patience, Poll time.Duration

	seed             seed
	processes, loops atomic.Uint64
	log              *os.File
}

// Begin returns a run with the given number of kills, unless the flag -kills replaces it. If the test fails, it prints what the
// services have logged.
func Begin(t *testing.T, kills int) *Run {
	t.Helper()
	servers.SkipIfShort(t)
	r := &Run{T: t, Kills: kills, Patience: await.Patience, Poll: 20 * time.Millisecond}
	if *killsFlag > 0 {
		r.Kills = *killsFlag
	}
	r.seed = seed{*seedFlag, uint64(crc32.ChecksumIEEE([]byte(t.Name()))) << 32}
	if r.seed[0] == 0 {
		r.seed[0] = rand.Uint64()
	}
	r.Random = r.seed.random()
	t.Logf("-kills=%d -seed=%d", r.Kills, r.seed[0])

	r.log = Must(os.OpenFile(filepath.Join(t.TempDir(), "log"), os.O_CREATE|os.O_RDWR|os.O_APPEND, 0o600))
	t.Cleanup(func() {
		if t.Failed() {
			log := Must(os.ReadFile(r.log.Name()))
			Must(t.Output().Write(log))
			// The report of a race is repeated at the end, because CI may show only the last lines of a long log.
			Must(t.Output().Write(raceReport.Find(log)))
		}
		require.NoError(t, r.log.Close())
	})
	return r
}

// Await calls look until it is done. It gives up only if the progress stands still, or if the test has failed in another goroutine.
func (r *Run) Await(what string, look func() (progress any, isDone bool)) {
	r.Helper()
	var last any
	for changed := time.Now(); ; <-time.After(r.Poll) {
		progress, isDone := look()
		if isDone {
			return
		}
		if !reflect.DeepEqual(progress, last) {
			last, changed = progress, time.Now()
		}
		if r.Failed() || time.Since(changed) > r.Patience {
			r.Fatalf("still waiting for %s; the last progress was %+v", what, progress)
		}
	}
}

// AwaitCount is [Run.Await] for a number that grows to at least n.
func (r *Run) AwaitCount(what string, n int, count func() int) {
	r.Helper()
	r.Await(what, func() (any, bool) {
		got := count()
		return struct{ Got, Want int }{got, n}, got >= n
	})
}

// AwaitTrue is [Run.Await] for a single step.
func (r *Run) AwaitTrue(what string, isDone func() bool) {
	r.Helper()
	r.Await(what, func() (any, bool) { return "none", isDone() })
}

// Repeat calls step again and again in a goroutine. The function stop ends ctx and waits for the last step, as the end of the test does.
func (r *Run) Repeat(step func(ctx context.Context, random Random)) (stop func()) {
	ctx, cancel := context.WithCancel(r.Context())
	random := r.seed.derive(2 * r.loops.Add(1)).random()
	var loop sync.WaitGroup
	loop.Go(func() {
		for ctx.Err() == nil && !r.Failed() {
			step(ctx, random)
		}
	})
	r.Cleanup(loop.Wait)
	return func() {
		cancel()
		loop.Wait()
	}
}

// Must returns the value, or panics with the error. In [Service.Serve], that is the same as returning the error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(mustError{err})
	}
	return value
}

type mustError struct{ error }
