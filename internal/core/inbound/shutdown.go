package inbound

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Shutdown is the end of one subscription. Its channels are nil without Install.
type Shutdown struct {
	// Closing is closed when the shutdown begins.
	Closing <-chan struct{}
	// overdue is closed when running handlers have had their grace.
	overdue <-chan struct{}
}

// NewShutdown returns a shutdown that begins when ctx ends or begin is called.
func NewShutdown(ctx context.Context) (_ Shutdown, begin context.CancelFunc) {
	ctx, begin = context.WithCancel(ctx)
	overdue := make(chan struct{})
	// A timer leaves no goroutine behind if the router closes sooner.
	context.AfterFunc(ctx, func() { time.AfterFunc(limits.ShutdownGrace, func() { close(overdue) }) })
	return Shutdown{Closing: ctx.Done(), overdue: overdue}, begin
}
