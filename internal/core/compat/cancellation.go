package compat

import (
	"context"
	"fmt"
	"runtime"
	"strings"
)

// This file recognizes who is asking a context why it has ended, and which contexts its end can't
// reach.
//
// database/sql refuses a statement whose context has ended before any driver sees it, so its call to
// the context's Err method is the only trace of that statement. If we stop recognizing the call, a
// handler that swallows the error commits without the statement. TestPassingFaults guards against
// that.

// ErrReader is the kind of code that called an ended context's Err method.
type ErrReader uint8

const (
	// OtherReader is any code but the two packages below, such as the handler itself.
	OtherReader ErrReader = iota

	// SQLReader is database/sql, which is refusing a statement or cutting its rows short.
	SQLReader

	// ContextReader is package context, which is passing the error on to a derived context.
	ContextReader
)

// CurrentErrReader classifies the code that called Err. Call it directly from an Err method.
func CurrentErrReader() ErrReader {
	// Skip runtime.Callers and this function, and leave room for a few contexts that wrap ours.
	const skippedFrames, maxFrames = 2, 16

	callers := make([]uintptr, maxFrames)
	depth := runtime.Callers(skippedFrames, callers)
	frames := runtime.CallersFrames(callers[:depth])

	frame, more := frames.Next()
	for more && strings.HasSuffix(frame.Function, ".Err") {
		frame, more = frames.Next()
	}

	switch {
	case strings.HasPrefix(frame.Function, "database/sql."):
		return SQLReader
	case strings.HasPrefix(frame.Function, "context.") && frame.Function != "context.Cause":
		return ContextReader
	default:
		return OtherReader
	}
}

// IsDetached reports whether ctx is safe from the end of the context that it was derived from, as it
// is after context.WithoutCancel. If ctx has been given a new timeout since, only its name shows that.
func IsDetached(ctx context.Context) bool {
	if ctx.Done() == nil {
		return true
	}

	name, ok := ctx.(fmt.Stringer)
	return ok && strings.Contains(name.String(), ".WithoutCancel")
}
