package unjoined

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
)

const (
	// maxDepth is how many stack frames are read at a time. Repositories and ORMs add a few dozen.
	maxDepth = 256

	// skipToCaller makes [runtime.Callers] leave out itself and the function that calls it.
	skipToCaller = 2
)

// libraries lists substrings of the names of functions that only pass a context along. Their frames
// are skipped when looking for the user's code. Update the list when one of this module's packages
// moves, or warnings will point into that package.
var libraries = []string{
	"/idempotency/idempotencytest.",
	"/idempotency/internal/core/handlerctx.",
	"/idempotency/internal/core/advice.",
	"/idempotency/internal/database/handlertx.",
	"/idempotency/internal/database/unjoined.",
	"/idempotency/outbox.",
	"/idempotency/outbox/internal/dialect.",
	"/idempotency/postgres.",
	"/idempotency/sqlstore.",
	"/jackc/pgx/",
	"/jmoiron/sqlx.",
	"/uptrace/bun",
	"/watermill-idempotency/idempotency.",
	"/watermill/components/cqrs.",
	"database/sql.",
	"entgo.io/",
	"gorm.io/",
}

// mark is a stack frame that says what [Guard.Run] wants to know about the handler below it.
type mark uint8

const (
	// markNone means that the goroutine isn't running a handler.
	markNone mark = iota

	// markExempt hides the mark of any handler further up the stack.
	markExempt

	// markWrites asks for writes and messages to be refused, and markAll also for reads to be reported.
	markWrites
	markAll
)

// markPCs has the return address that stands for each mark, starting with markExempt.
var markPCs = [...]uintptr{pcOf(markExempt), pcOf(markWrites), pcOf(markAll)}

// runMarked calls fn with m on the stack. Each mark needs a function of its own, and if those were
// inlined, their addresses would differ between call sites.
func runMarked(m mark, fn func()) {
	switch m { //nolint:exhaustive // No handler runs with markNone.
	case markExempt:
		runExempt(fn)
	case markWrites:
		runWrites(fn)
	default:
		runAll(fn)
	}
}

//go:noinline
func runExempt(fn func()) { fn() }

//go:noinline
func runWrites(fn func()) { fn() }

//go:noinline
func runAll(fn func()) { fn() }

func pcOf(m mark) uintptr {
	var callers [1]uintptr
	runMarked(m, func() { runtime.Callers(skipToCaller, callers[:]) })
	return callers[0]
}

// innermostMark returns the mark of the handler that's running the calling code.
func innermostMark() mark {
	var callers [maxDepth]uintptr
	for skip := skipToCaller; ; skip += maxDepth {
		depth := runtime.Callers(skip, callers[:])
		for _, pc := range callers[:depth] {
			if i := slices.Index(markPCs[:], pc); i >= 0 {
				return markExempt + mark(i) //nolint:gosec // There are three marks.
			}
		}

		if depth < maxDepth {
			return markNone
		}
	}
}

// CallerLocation returns the file and line of the user's code that led to this call.
func CallerLocation() string {
	callers := make([]uintptr, maxDepth)
	depth := runtime.Callers(skipToCaller, callers)
	return userLocation(callers[:depth])
}

// userLocation returns the file and line of the innermost frame that isn't in one of the
// [libraries], or of the last frame if they all are.
func userLocation(callers []uintptr) string {
	frames := runtime.CallersFrames(callers)
	for {
		frame, more := frames.Next()
		if !more || !isLibraryFunction(frame.Function) {
			return fmt.Sprintf("%s:%d", frame.File, frame.Line)
		}
	}
}

func isLibraryFunction(name string) bool {
	return slices.ContainsFunc(libraries, func(library string) bool {
		return strings.Contains(name, library)
	})
}

// goroutineID returns the current goroutine's number from the first line of its stack trace, which
// looks like "goroutine 7 [running]".
//
// A [mark] shows only that some handler is running, and the ID tells which one. If the format
// changed so that goroutines shared an ID, their findings would get mixed up.
func goroutineID() string {
	const headerSize = 32

	header := make([]byte, headerSize)
	length := runtime.Stack(header, false)

	return idInHeader(string(header[:length]))
}

// goroutineAndParentIDs is like [goroutineID], and also returns the ID of the goroutine that started
// the current one. The trace ends with it, as in "created by main.run in goroutine 7". If the
// trace is too long, parent is empty.
func goroutineAndParentIDs() (own, parent string) {
	const traceSize = 16 << 10

	buffer := make([]byte, traceSize)
	trace := string(buffer[:runtime.Stack(buffer, false)])

	_, creator, _ := strings.Cut(trace, "\ncreated by ")
	creator, _, _ = strings.Cut(creator, "\n")
	_, parent, _ = strings.Cut(creator, " in goroutine ")
	return idInHeader(trace), parent
}

func idInHeader(trace string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(trace, "goroutine "), " ")
	return id
}
