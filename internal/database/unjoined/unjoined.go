// Package unjoined detects statements that a handler runs through store.DB() but that don't join
// the event's transaction, usually because they weren't given the message's context.
//
// Without that context, only the call stack links a statement to a handler. [Watcher.Watch]
// therefore runs the handler under a recognizable stack frame, which [NoteStatement] searches for.
// Any findings are kept under the goroutine's ID until the handler returns and Watch reports them.
// As a result, a statement that lacks the context and runs on another goroutine is never reported.
package unjoined

import (
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Searching a stack takes microseconds, which is too much to add to every statement in the rest of
// the program, so statements are sampled.
const (
	// maxSkipped bounds how many statements go unchecked after a search that finds no handler.
	maxSkipped = 64

	// thoroughRuns is how many times a subscriber's handler runs before sampling begins.
	thoroughRuns = 1000
)

// This state is global because a statement without the message's context has no other way to reach
// its handler.
var (
	// findingsByGoroutine maps a goroutine ID to the [findings] of the handler running on that
	// goroutine.
	findingsByGoroutine sync.Map

	// findingsCount is the number of entries in findingsByGoroutine. While it's zero, there's no
	// need for the slow lookup of the goroutine ID.
	findingsCount atomic.Int64

	// runningHandlers counts the handlers being watched. While it's zero, no stacks are searched.
	runningHandlers atomic.Int64

	// thoroughHandlers counts the running handlers that are within their first [thoroughRuns].
	thoroughHandlers atomic.Int64

	// skipsLeft is the number of statements to skip before the next search.
	skipsLeft atomic.Int64
)

// Pool is the connection pool that a statement runs on. Implementations must be comparable, because
// they're used in map keys.
type Pool interface {
	// Owns reports whether a handler's transaction came from this pool.
	Owns(tx any) bool

	// Syntax returns the SQL syntax of the pool's database.
	Syntax() sqltext.Syntax
}

// operation is a kind of work that a handler did without the message's context: reading from a
// pool, writing to a pool, or publishing a message.
type operation struct {
	// isMessage distinguishes a published message from a statement.
	isMessage bool

	// pool and isWrite describe a statement.
	pool    Pool
	isWrite bool

	// miss is the mistake to report for a published message.
	miss handlerctx.Miss
}

// findings maps each operation to the file and line where a run of a handler first performed it.
type findings map[operation]string

// Watcher watches the handlers of one subscriber. It's safe for concurrent use.
type Watcher struct {
	runs atomic.Int64
}

// Watch runs handler, then calls report with the file and line of the work it did without the
// message's context: statements on the pool that tx came from, writes to other pools, and published
// messages. It reports them even if handler panics.
func (w *Watcher) Watch(tx any, handler func(), report func(miss handlerctx.Miss, location string)) {
	runs := w.runs.Add(1)
	if runs <= thoroughRuns {
		thoroughHandlers.Add(1)
		defer thoroughHandlers.Add(-1)
	}

	// If another handler called this one, set its findings aside so that this handler isn't blamed
	// for them.
	outer := takeFindings()

	runningHandlers.Add(1)
	defer func() {
		runningHandlers.Add(-1)

		found := takeFindings()
		putFindings(outer)
		reportFindings(found, tx, report)
	}()

	runMarked(handler)
}

// NoteStatement checks a statement that's about to run directly on a pool, and reports whether it
// found that a handler is running the statement. The result is also false if sampling skips the
// search. The handler argument comes from the statement's context, and may be nil.
func NoteStatement(handler *handlerctx.Context, pool Pool, text string) (isInHandler bool) {
	if !handler.IsRunning() {
		return noteByStack(func() operation {
			return operation{pool: pool, isWrite: pool.Syntax().Effects(text).Writes}
		})
	}

	if pool.Owns(handler.Tx) {
		// The context is right, so the statement must be on a Conn or Tx that was first used
		// without it.
		handler.Tracer.TxMissed(handler, handlerctx.KeptConn)
	} else if pool.Syntax().Effects(text).Writes {
		handler.Tracer.TxMissed(handler, handlerctx.OtherStore)
	}
	return true
}

// NoteMessage is like [NoteStatement], but for a message that the outbox doesn't store because the
// message's context has no transaction.
func NoteMessage(miss handlerctx.Miss) {
	noteByStack(func() operation {
		return operation{isMessage: true, miss: miss}
	})
}

// RefuseMessage reports whether a handler is publishing a message that lacks the handler's context,
// and if so records the refusal. Its result affects the caller, so it never relies on sampling.
func RefuseMessage() bool {
	return searchStack(func() operation {
		return operation{isMessage: true, miss: handlerctx.RefusedWithoutContext}
	})
}

// noteByStack calls searchStack for a sample of operations.
func noteByStack(describe func() operation) (isInHandler bool) {
	return takeSample() && searchStack(describe)
}

// searchStack searches the stack for a watched handler, and adds an operation to that handler's
// findings. It calls describe only if it finds a handler, so that other statements aren't parsed.
func searchStack(describe func() operation) (isInHandler bool) {
	var buffer [maxDepth]uintptr
	depth := runtime.Callers(skipToCaller, buffer[:])
	callers := buffer[:depth]

	if !slices.Contains(callers, markerPC) {
		// With a fixed number, a regular workload could have the same statement skipped every time.
		skipsLeft.Store(rand.Int64N(maxSkipped)) //nolint:gosec // Sampling doesn't need a secure source.
		return false
	}

	addFinding(describe(), callers)
	return true
}

// takeSample counts an operation, and reports whether its stack should be searched.
func takeSample() bool {
	if runningHandlers.Load() == 0 {
		return false
	}
	if thoroughHandlers.Load() > 0 {
		return true
	}

	remaining := skipsLeft.Add(-1)
	return remaining < 0
}

// addFinding records where the current goroutine's handler performed op, if this is the first time.
func addFinding(op operation, callers []uintptr) {
	found := takeFindings()
	if found == nil {
		found = findings{}
	}

	if _, isKnown := found[op]; !isKnown {
		// Without the copy, searchStack's buffer would escape to the heap on every search.
		found[op] = userLocation(slices.Clone(callers))
	}

	putFindings(found)
}

// takeFindings removes and returns the current goroutine's findings, or nil if it has none.
func takeFindings() findings {
	if findingsCount.Load() == 0 {
		return nil
	}

	value, _ := findingsByGoroutine.LoadAndDelete(goroutineID())
	found, ok := value.(findings)
	if ok {
		findingsCount.Add(-1)
	}
	return found
}

// putFindings stores the current goroutine's findings.
func putFindings(found findings) {
	if found == nil {
		return
	}

	_, isReplaced := findingsByGoroutine.Swap(goroutineID(), found)
	if !isReplaced {
		findingsCount.Add(1)
	}
}

// reportFindings reports everything except reads from other pools, which are harmless.
func reportFindings(found findings, tx any, report func(miss handlerctx.Miss, location string)) {
	for op, location := range found {
		switch {
		case op.isMessage:
			report(op.miss, location)
		case op.pool.Owns(tx):
			report(handlerctx.NoContext, location)
		case op.isWrite:
			report(handlerctx.OtherStore, location)
		}
	}
}
