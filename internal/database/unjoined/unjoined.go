// Package unjoined finds statements that a handler runs without its message's context. Only the goroutine's stack links such a
// statement to the handler, so statements of other goroutines are never reported.
package unjoined

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// maxDepth bounds the search of a stack. Repositories and ORMs add a few dozen calls.
const maxDepth = 256

// A search takes microseconds, which statements outside of handlers must not pay each time. So up to maxSkipped statements pass
// unchecked after one of those, except during the first thoroughRuns of a subscriber.
const (
	maxSkipped   = 64
	thoroughRuns = 1000
)

// Pool is where a statement has run. Its values must be comparable.
type Pool interface {
	// Owns reports whether the transaction that a handler got is from this pool.
	Owns(tx any) bool
}

// places has the file and line of the first statement on each pool.
type places map[Pool]string

var (
	// notes maps goroutines to their places, until their handlers return.
	notes sync.Map
	// These count the running handlers and the entries of notes. Reading a stack is slow, and needless while they are zero.
	watched, noted atomic.Int64
	// thorough counts the running handlers that allow no skipping, and toSkip the statements before the next search.
	thorough, toSkip atomic.Int64
)

// marker is the return address that a stack contains while [Watcher.Watch] runs a handler.
var marker = func() uintptr {
	var callers [1]uintptr
	mark(func() { runtime.Callers(2, callers[:]) })
	return callers[0]
}()

//go:noinline
func mark(run func()) { run() }

// Watcher watches the handlers of one subscriber. It is safe for concurrent use.
type Watcher struct{ runs atomic.Int64 }

// Watch runs a handler. If that has used the pool of tx instead of tx, Watch calls report with the file and line, even after a panic.
func (w *Watcher) Watch(tx any, handler func(), report func(place string)) {
	if w.runs.Add(1) <= thoroughRuns {
		thorough.Add(1)
		defer thorough.Add(-1)
	}
	// One handler may call another, which must not get the blame for earlier statements.
	outer := take()
	watched.Add(1)
	defer func() {
		watched.Add(-1)
		own := take()
		put(outer)
		for pool, place := range own {
			if pool.Owns(tx) {
				report(place)
			}
		}
	}()
	mark(handler)
}

// Note records a statement whose context belongs to no message, if a handler runs it.
func Note(pool Pool) {
	if watched.Load() == 0 || thorough.Load() == 0 && toSkip.Add(-1) >= 0 {
		return
	}
	var buffer [maxDepth]uintptr
	callers := buffer[:runtime.Callers(2, buffer[:])]
	if !slices.Contains(callers, marker) {
		// A fixed number could skip the same statement of a regular load each time.
		toSkip.Store(rand.Int64N(maxSkipped)) //nolint:gosec // The number is not a secret.
		return
	}
	own := take()
	if own == nil {
		own = places{}
	}
	if own[pool] == "" {
		// The copy keeps the buffer off the heap for all other statements.
		own[pool] = placeOf(slices.Clone(callers))
	}
	put(own)
}

func take() places {
	if noted.Load() == 0 {
		return nil
	}
	value, _ := notes.LoadAndDelete(goroutine())
	own, ok := value.(places)
	if ok {
		noted.Add(-1)
	}
	return own
}

func put(own places) {
	if own != nil {
		noted.Add(1)
		notes.Store(goroutine(), own)
	}
}

// goroutine returns the number in the first line of a stack trace, such as "goroutine 7 [running]".
func goroutine() string {
	trace := make([]byte, 32)
	number, _, _ := strings.Cut(strings.TrimPrefix(string(trace[:runtime.Stack(trace, false)]), "goroutine "), " ")
	return number
}

// libraries are parts of the names of functions that only pass a context on.
var libraries = []string{
	"/idempotency/postgres.", "/idempotency/sqlstore.", "database/sql.", "/jackc/pgx/", "gorm.io/", "/jmoiron/sqlx.", "/uptrace/bun", "entgo.io/",
}

func placeOf(callers []uintptr) string {
	frames := runtime.CallersFrames(callers)
	for {
		frame, more := frames.Next()
		if !more || !slices.ContainsFunc(libraries, func(name string) bool { return strings.Contains(frame.Function, name) }) {
			return fmt.Sprintf("%s:%d", frame.File, frame.Line)
		}
	}
}
