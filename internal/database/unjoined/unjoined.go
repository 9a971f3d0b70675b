// Package unjoined finds the statements of a message that a store's DB runs outside of the event's transaction. If one lacks the
// message's context, only the goroutine's stack links it to the handler, so such statements of other goroutines are never reported.
package unjoined

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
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
	Syntax() sqltext.Syntax
}

// places has the file and line of the first read and the first write on each pool.
type places map[use]string

// use has no pool if it stands for a published message. It then has the miss instead.
type use struct {
	pool    Pool
	isWrite bool
	miss    handlerctx.Miss
}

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

// Watch runs a handler. It calls report for a statement without a context that has used the pool of tx, or written to another pool.
// It does so even after a panic, and passes the file and line.
func (w *Watcher) Watch(tx any, handler func(), report func(miss handlerctx.Miss, place string)) {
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
		for use, place := range own {
			switch {
			case use.pool == nil:
				report(use.miss, place)
			case use.pool.Owns(tx):
				report(handlerctx.NoContext, place)
			case use.isWrite:
				report(handlerctx.OtherStore, place)
			}
		}
	}()
	mark(handler)
}

// Note checks a statement that is about to run on a pool, and reports whether a handler runs it. handler is that of the statement's
// context, or nil.
func Note(handler *handlerctx.Context, pool Pool, text string) (isInHandler bool) {
	switch {
	case !handler.IsRunning():
		return noteByStack(use{pool: pool}, text)
	case pool.Owns(handler.Tx):
		handler.Tracer.TxMissed(handler, handlerctx.KeptConn)
	case pool.Syntax().Effects(text).Writes:
		handler.Tracer.TxMissed(handler, handlerctx.OtherStore)
	}
	return true
}

// NoteMessage checks a message that the outbox does not store, because its context leads to no transaction.
func NoteMessage(miss handlerctx.Miss) { noteByStack(use{miss: miss}, "") }

func noteByStack(u use, text string) (isInHandler bool) {
	if watched.Load() == 0 || thorough.Load() == 0 && toSkip.Add(-1) >= 0 {
		return false
	}
	var buffer [maxDepth]uintptr
	callers := buffer[:runtime.Callers(2, buffer[:])]
	if !slices.Contains(callers, marker) {
		// A fixed number could skip the same statement of a regular load each time.
		toSkip.Store(rand.Int64N(maxSkipped)) //nolint:gosec // The number is not a secret.
		return false
	}
	own := take()
	if own == nil {
		own = places{}
	}
	u.isWrite = u.pool != nil && u.pool.Syntax().Effects(text).Writes
	if own[u] == "" {
		// The copy keeps the buffer off the heap for all other statements.
		own[u] = placeOf(slices.Clone(callers))
	}
	put(own)
	return true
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
	"/idempotency/outbox.", "/idempotency/internal/database/unjoined.", "/idempotency/internal/core/warnings.",
	"/idempotency/internal/core/handlerctx.", "/idempotency/internal/database/handlertx.", "/watermill/components/cqrs.",
	"/idempotency/idempotencytest.", "/watermill-idempotency/idempotency.",
}

// Place returns the file and line of the user's code that has led to this call.
func Place() string {
	callers := make([]uintptr, maxDepth)
	return placeOf(callers[:runtime.Callers(2, callers)])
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
