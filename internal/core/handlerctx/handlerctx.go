// Package handlerctx has the context of a running handler, which leads to the transaction that holds the claim.
package handlerctx

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// Context is the context of one run of a handler.
type Context struct {
	context.Context //nolint:containedctx // It is a context itself.

	Handler string
	Key     event.Key
	Msg     *message.Message
	// Tx is what the store gives to handlers, or a [LazyTx].
	Tx     any
	Calls  *calls.Calls
	Tracer Tracer
	// Logger is the middleware's.
	Logger watermill.LoggerAdapter
	// First is the context of a batch's first event, or nil.
	First *Context
	// BatchIDs has the event IDs of the whole batch. It's nil for an event that runs alone.
	BatchIDs []string
	// Events reads the event IDs of outgoing messages the way this handler would.
	Events *event.Reader

	mu    sync.Mutex
	ended bool
	// hasSucceeded reports whether the handler has returned without an error.
	hasSucceeded bool
	// isAfterCommit is true while the functions of [AfterCommit] run.
	isAfterCommit atomic.Bool
	// cause is why the transaction must roll back.
	cause       error
	afterCommit []func(ctx context.Context) error
	wakers      []Waker
	runs        []run
	mistakes    []mistake
	outgoing    map[address]bool
}

// LazyTx is a transaction that makes the value for handlers only if one asks for it. Those that use the store's DB never do.
type LazyTx interface {
	// OpenRaw returns the same value each time. It is safe for concurrent use.
	OpenRaw() any
}

// OpenTx turns [Context.Tx] into what the store gives to handlers.
func OpenTx(tx any) any {
	if lazy, ok := tx.(LazyTx); ok {
		return lazy.OpenRaw()
	}
	return tx
}

// Tracer learns what a handler does with its transaction. It runs on the handler's goroutine.
type Tracer interface {
	// TxTaken is called when the handler gets the transaction for its statements.
	TxTaken(c *Context)
	// TxUsed is called when the handler relies on the transaction in another way, for example through [AfterCommit].
	TxUsed(c *Context)
	// TxMissed is called before a statement of the handler runs outside of the transaction.
	TxMissed(c *Context, miss Miss)
}

// Miss is the reason why a statement or a message has missed the handler's transaction.
type Miss uint8

const (
	// NoContext means that the statement did not get the handler's context.
	NoContext Miss = iota
	// KeptConn means that its connection or transaction was taken from the pool with another context.
	KeptConn
	// OtherStore means that it wrote through the DB of a store on another pool.
	OtherStore
	// NoMessageContext means that a message for the outbox did not get the handler's context.
	NoMessageContext
	// RefusedWithoutContext means that an Outbox has refused such a message, because it has no broker's publisher to pass it to.
	RefusedWithoutContext
	// TooLate means that it was refused, because the handler had returned.
	TooLate
)

type contextKey struct{}

// From returns the context of the innermost handler, or nil if ctx belongs to none.
func From(ctx context.Context) *Context {
	c, _ := ctx.Value(contextKey{}).(*Context)
	return c
}

// Value implements context.Context.
func (c *Context) Value(key any) any {
	if key == (contextKey{}) || key == (scopeKey{}) {
		return c
	}
	value := c.Context.Value(key)
	if value == nil || !compat.IsWatermillSQL(key) {
		return value
	}
	c.Tracer.TxUsed(c)
	value, err := compat.ReplaceTx(value, OpenTx(c.Tx))
	if err != nil {
		_ = MarkRollback(c, err)
	}
	return value
}

// Done implements context.Context. An inner middleware.Retry calls it when the handler has failed and is about to run again.
func (c *Context) Done() <-chan struct{} {
	var callers [2]uintptr
	runtime.Callers(2, callers[:])
	if compat.IsRetry(callers) {
		c.mu.Lock()
		if c.cause == nil {
			c.cause = fault.ErrRepeated
		}
		c.mu.Unlock()
	}
	return c.Context.Done()
}

// Fields returns the fields of a log line about this run.
func (c *Context) Fields() watermill.LogFields {
	return watermill.LogFields{"handler": c.Handler, "subscriber": c.Key.SubscriberID, "event_id": c.Key.EventID}
}

// Run calls the handler with c as the message's context. It also returns the cause of [MarkRollback], or nil.
func (c *Context) Run(handler func() error) (cause, err error) {
	outer := c.Msg.Context()
	c.Msg.SetContext(c)
	hasSucceeded := false
	// A deferred function runs even if the handler calls runtime.Goexit.
	defer func() {
		cause = c.End(hasSucceeded)
		c.Msg.SetContext(outer)
	}()
	err = fault.Guard(handler)
	hasSucceeded = err == nil
	return nil, err
}

// End cuts the context off from its transaction. It returns the cause of [MarkRollback], or nil.
func (c *Context) End(hasSucceeded bool) (cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended, c.hasSucceeded = true, c.hasSucceeded || hasSucceeded
	return c.cause
}

// NoteRefusal reports a use of the transaction that has come too late. After a failed handler, it does nothing, because the retry
// repeats the work. c may be nil.
func (c *Context) NoteRefusal() {
	if c == nil {
		return
	}
	c.mu.Lock()
	isLost := c.hasSucceeded && c.cause == nil
	c.mu.Unlock()
	if isLost {
		c.Tracer.TxMissed(c, TooLate)
	}
}

// HasInnerRetry reports whether middleware.Retry is between the middleware and the caller. Behind a context that can end, such as that
// of middleware.Timeout, Retry never calls [Context.Done]. Nothing then shows that a run has failed.
func HasInnerRetry() bool { return compat.HasInnerRetry((*Context).Run) }

// IsRunning reports whether c is not nil and its handler has not returned.
func (c *Context) IsRunning() bool {
	if c == nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.ended
}

// errNoHandler is made once, because the stores get it for each statement outside of handlers.
var errNoHandler = fmt.Errorf("idempotency: %w; install the middleware on this handler and use the context of its message", fault.ErrNoTx)

// whileRunning calls fn if ctx belongs to a handler that is running.
func whileRunning(ctx context.Context, fn func(c *Context)) error {
	c := From(ctx)
	if c == nil {
		return errNoHandler
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended {
		return fmt.Errorf("idempotency: event %q: %w; the handler has returned", c.Key.EventID, fault.ErrTxEnded)
	}
	fn(c)
	return nil
}

// run is a call of a handler that the root package's Handler made.
type run struct {
	handler *byte
	msg     *message.Message
}

// Enter refuses a second run of a handler in one transaction, which would commit the writes of both. Functions cannot be compared,
// so each handler has a pointer of its own.
func (c *Context) Enter(handler *byte, msg *message.Message) error {
	r := run{handler, msg}
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.Contains(c.runs, r) {
		c.cause = fmt.Errorf("%w: the handler ran twice in one transaction; use Install, or put middleware.Retry outside of this middleware", fault.ErrSetup)
		return c.cause
	}
	c.runs = append(c.runs, r)
	return nil
}

// Tx returns the transaction of the running handler, and the result of isWanted for it. A transaction that the caller does not want
// does not count as used.
func Tx(ctx context.Context, isWanted func(tx any) bool) (tx any, ok bool, err error) {
	err = whileRunning(ctx, func(c *Context) {
		if tx, ok = c.Tx, isWanted(c.Tx); ok {
			c.Tracer.TxTaken(c)
		}
	})
	return tx, ok, err
}

// MarkRollback makes the attempt fail. The first cause wins.
func MarkRollback(ctx context.Context, cause error) error {
	return whileRunning(ctx, func(c *Context) {
		if c.cause == nil {
			c.cause = cause
		}
	})
}

// Ask returns the saved answer of a call to another service. If there is none, it marks the
// transaction for a rollback and returns an error that names the call. After [calls.ErrPending],
// the middleware makes the call outside of a transaction, and runs the handler again.
func Ask(ctx context.Context, call *calls.Pending) (answer []byte, err error) {
	notRunning := whileRunning(ctx, func(c *Context) {
		c.Tracer.TxUsed(c)
		answer, err = c.Calls.Ask(call, c.cause)
		if c.cause == nil {
			c.cause = err
		}
	})
	if notRunning != nil {
		return nil, fault.OfCall(call.ID, notRunning)
	}
	return answer, err
}

// AfterCommit registers a function for [Context.RunAfterCommit].
func AfterCommit(ctx context.Context, fn func(ctx context.Context) error) error {
	return whileRunning(ctx, func(c *Context) {
		c.Tracer.TxUsed(c)
		c.afterCommit = append(c.afterCommit, fn)
	})
}

// Waker waits for commits. It is comparable, and Wake does not block.
type Waker interface{ Wake() }

// WakeAfterCommit makes [Context.Wake] wake w, once for a whole batch. Unlike [AfterCommit], it changes nothing that a handler
// or a [Tracer] could see.
func (c *Context) WakeAfterCommit(w Waker) {
	_ = whileRunning(cmp.Or(c.First, c), func(c *Context) {
		if !slices.Contains(c.wakers, w) {
			c.wakers = append(c.wakers, w)
		}
	})
}

// Wake is called after the commit.
func (c *Context) Wake() {
	for _, w := range c.wakers {
		w.Wake()
	}
}

// RunAfterCommit runs the functions of [AfterCommit] that have not run yet, and reports whether they used up their time.
// The commit stands, whatever they return.
func (c *Context) RunAfterCommit(ctx context.Context, timeout time.Duration, info func() event.Info) (hasTimedOut bool) {
	functions := c.afterCommit
	if c.afterCommit = nil; len(functions) == 0 {
		return false
	}
	// A function may publish with the context of its handler, or with that of another event in the batch.
	cmp.Or(c.First, c).isAfterCommit.Store(true)
	defer cmp.Or(c.First, c).isAfterCommit.Store(false)
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(WithScope(context.WithoutCancel(ctx), Committed), deadline)
	defer cancel()
	for _, fn := range functions {
		if err := fault.Guard(func() error { return fn(ctx) }); err != nil {
			c.Logger.Error("idempotency: function of AfterCommit failed; the event stays committed", err, info().Fields())
		}
	}
	// A socket with the same deadline may expire before ctx does.
	return time.Until(deadline) <= 0
}
