package handlerctx

import (
	"context"
	"errors"
	"sync/atomic"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// This file notices when a handler's context is used after it has ended. A store on database/sql
// can't, because a statement with such a context never reaches it.

// EndWatch records what the end of a handler's context has affected. It's safe for concurrent use.
type EndWatch struct {
	// values has the same values as the handler's context, but a Done channel of its own. Package
	// context then can't cancel a derived context directly, and has to call [Context.Err] first.
	values context.Context //nolint:containedctx // It lasts as long as the handler's context.

	hasRefusal atomic.Bool
	hasSpread  atomic.Bool
}

// HasRefusal reports whether database/sql has refused a statement that used the context itself.
func (w *EndWatch) HasRefusal() bool {
	return w.hasRefusal.Load()
}

// HasSpread reports whether a derived context has been ended by the handler's context or by an inner
// middleware.Timeout. A statement that's refused because of such a context leaves no other trace.
func (w *EndWatch) HasSpread() bool {
	return w.hasSpread.Load()
}

// WatchEnd starts watching c and the other contexts in its batch. Call it before the handler starts,
// and call stop when the transaction ends. In the meantime, each derived context costs a goroutine.
func (c *Context) WatchEnd() (watch *EndWatch, stop func()) {
	values, stop := context.WithCancel(c.Context)
	c.watch = &EndWatch{values: values}
	return c.watch, stop
}

// Err implements context.Context.
func (c *Context) Err() error {
	err := c.Context.Err()
	if err == nil {
		return nil
	}

	watch := c.firstInBatch().watch
	if watch == nil && c.successor.Load() == nil {
		return err
	}

	reader := compat.CurrentErrReader()
	if reader == compat.OtherReader {
		return err
	}

	c.failSuccessor()
	if watch != nil {
		watch.note(reader)
	}
	return err
}

// noteInnerTimeout must be called as soon as the handler has returned. A middleware.Timeout inside
// the transaction leaves its context on the message.
func (c *Context) noteInnerTimeout() {
	if c.watch == nil || c.Context.Err() != nil {
		return
	}
	if errors.Is(c.Msg.Context().Err(), context.DeadlineExceeded) {
		c.watch.hasSpread.Store(true)
	}
}

func (w *EndWatch) note(reader compat.ErrReader) {
	if reader == compat.SQLReader {
		w.hasRefusal.Store(true)
		return
	}
	w.hasSpread.Store(true)
}
