package await

import (
	"context"
	"time"
)

// Unhurried returns a context below which no timeout ever expires, for code whose own time limits a slow machine would exceed.
// It works because [context.WithTimeout] starts no timer if the parent reports an earlier deadline.
func Unhurried(ctx context.Context) context.Context { return unhurried{ctx} }

type unhurried struct {
	context.Context //nolint:containedctx // It is a context.
}

func (unhurried) Deadline() (time.Time, bool) { return time.Time{}, true }
