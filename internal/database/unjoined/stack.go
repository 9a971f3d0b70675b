package unjoined

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
)

const (
	// maxDepth is how many stack frames are searched. Repositories and ORMs add a few dozen frames.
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
	"/idempotency/internal/core/warnings.",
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

// markerPC is the return address inside [runMarked]. A stack contains it only while [Watcher.Watch]
// is running a handler on that goroutine.
var markerPC = func() uintptr {
	var callers [1]uintptr
	runMarked(func() { runtime.Callers(skipToCaller, callers[:]) })
	return callers[0]
}()

// runMarked calls fn with [markerPC] on the stack. If it were inlined, the address would differ
// between call sites.
//
//go:noinline
func runMarked(fn func()) {
	fn()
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
// [markerPC] shows only that some handler is running, and the ID tells which one. If the format
// changed so that goroutines shared an ID, their findings would get mixed up.
func goroutineID() string {
	const headerSize = 32

	header := make([]byte, headerSize)
	length := runtime.Stack(header, false)

	rest := strings.TrimPrefix(string(header[:length]), "goroutine ")
	id, _, _ := strings.Cut(rest, " ")
	return id
}
