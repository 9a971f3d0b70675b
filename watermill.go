package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// This file has all that depends on undocumented behaviour of Watermill. Check it when Watermill has a new version.

// relays are the handlers of Watermill's Forwarder and Requeuer. Their messages carry other messages, or must pass as often
// as they come.
var relays = []string{"events_forwarder", "requeuer"}

// These are the router's names for the publisher of a consumer handler, and for a nil publisher.
const (
	disabledPublisher = "message.disabledPublisher"
	nilPublisher      = "<nil>"
)

// hasNoPublisher reports whether the router would refuse to publish.
func (d *delivery) hasNoPublisher() bool {
	name := message.PublisherNameFromCtx(d.ctx)
	return name == disabledPublisher || name == nilPublisher
}

// mustAwaitSave reports whether the router could close without another call of [publisher.Close], which waits for saves.
func (d *delivery) mustAwaitSave() bool {
	if d.arrival.closing == nil {
		return d.handler != ""
	}
	return isClosed(d.arrival.closing) || message.PublisherNameFromCtx(d.ctx) == nilPublisher
}

// decorate wraps the publisher and the subscriber of each handler. Decorators do not learn their handler. But the router decorates
// one handler at a time, its publisher first, so each subscriber belongs to the last publisher.
func (in *installation) decorate(router *message.Router) {
	var last *publisher
	router.AddPublisherDecorators(func(pub message.Publisher) (message.Publisher, error) {
		// The router compares the result with nil.
		if pub == nil {
			return nil, nil
		}
		if fmt.Sprintf("%T", pub) != disabledPublisher {
			in.idle.mayPublish.Store(true)
		}
		last = &publisher{Publisher: pub, m: in.m}
		return last, nil
	})
	// Decorators run after all plugins, and under the lock of the router's handlers.
	handlers := slices.Sorted(maps.Keys(router.Handlers()))
	router.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) {
		in.m.logUncovered(router, handlers)
		s := &subscription{Subscriber: sub, installation: in, publisher: last}
		last = nil
		return s, nil
	})
}

// subscription decorates the subscriber of one handler. It sees each message before all middleware does.
type subscription struct {
	message.Subscriber
	installation *installation
	// publisher is nil if the handler's is.
	publisher  *publisher
	firstEvent sync.Once
}

// Subscribe implements message.Subscriber. The router ends ctx when it closes or fails to start.
//
//nolint:contextcheck // Messages and background jobs have their own contexts.
func (s *subscription) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	end := s.installation.subscribe(topic)
	received, err := s.Subscriber.Subscribe(ctx, topic)
	if err != nil {
		end()
		return nil, err
	}
	context.AfterFunc(ctx, end)
	noted := make(chan *message.Message)
	go func() {
		for msg := range received {
			if s.installation.covers(message.HandlerNameFromCtx(msg.Context())) {
				s.noteArrival(ctx, msg)
			}
			noted <- msg
		}
		// The router's Close may return before ctx ends, but it waits for this channel.
		end()
		close(noted)
	}()
	return noted, nil
}

// arrival is a message as it came from the broker. Outer middleware may have replaced it by a copy, which the router does not
// ack, or changed its context.
type arrival struct {
	msg *message.Message
	// ctx ends when the broker wants the message back.
	ctx context.Context //nolint:containedctx // It lasts as long as the message.
	// outer is the context that outer middleware gets. It is nil without Install.
	outer context.Context //nolint:containedctx // It lasts as long as the message.
	// subscription is nil without Install.
	subscription *subscription
	// closing is closed when the subscription ends. It is nil without Install.
	closing <-chan struct{}
	at      time.Time
	// timeout is that of an outer middleware.Timeout, or 0.
	timeout time.Duration

	// halfDone is the answer to an outer Retry after [errHalfDone]. Another attempt would repeat its writes or be a duplicate.
	halfDone error
	// permanent is the answer to an outer Retry after a [Permanent] error of the event permanentID.
	permanent   error
	permanentID string
}

type arrivalKey struct{}

func newArrival(msg *message.Message) *arrival {
	return &arrival{msg: msg, ctx: msg.Context(), at: time.Now()}
}

// noteArrival gives outer middleware a context that does not end. Otherwise middleware.Retry returns an error without calling this
// middleware when the router closes, and PoisonQueue takes a healthy message.
func (s *subscription) noteArrival(ctx context.Context, msg *message.Message) {
	if a, ok := msg.Context().Value(arrivalKey{}).(*arrival); ok && a.msg == msg {
		return
	}
	a := newArrival(msg)
	a.subscription, a.closing = s, ctx.Done()
	// The subscriber of watermill-redisstream resends a copy without a context.
	if a.ctx.Done() == nil {
		a.ctx = endingContext{a.ctx, ctx}
	}
	a.outer = context.WithValue(context.WithoutCancel(a.ctx), arrivalKey{}, a)
	msg.SetContext(a.outer) //nolint:contextcheck // The message has its own context.
}

// endingContext has the values of one context and ends with another.
type endingContext struct {
	values          context.Context //nolint:containedctx // It is a context itself.
	context.Context                 //nolint:containedctx // It is a context itself.
}

// Value implements context.Context.
func (c endingContext) Value(key any) any { return c.values.Value(key) }

func arrivalOf(msg *message.Message) *arrival {
	ctx := msg.Context()
	a, ok := ctx.Value(arrivalKey{}).(*arrival)
	// An in-memory broker may pass on the context, and so the arrival, of the handler that published the message.
	if !ok || message.HandlerNameFromCtx(a.ctx) != message.HandlerNameFromCtx(ctx) {
		return newArrival(msg)
	}
	return a
}

// deadLetterContext never ends. If an outer Retry calls again, the message gets its timed context back.
type deadLetterContext struct {
	context.Context                 //nolint:containedctx // It is a context itself.
	timed           context.Context //nolint:containedctx // It is a context itself.
}

// prepareDeadLetter makes the message fit for PoisonQueue, which writes to its metadata and publishes with its context.
// middleware.Timeout would leave that context cancelled.
func (d *delivery) prepareDeadLetter() {
	if position := positionOf(d.arrival.ctx); d.msg.Metadata == nil || position != nil {
		metadata := message.Metadata{}
		maps.Copy(metadata, d.msg.Metadata)
		maps.Copy(metadata, position)
		d.msg.Metadata = metadata
	}
	ctx := d.msg.Context()
	_, isTimed := ctx.Deadline()
	if d.handler != "" && txContextFrom(ctx) == nil && (isTimed || d.arrival.outer != nil && ctx.Done() != nil) {
		d.msg.SetContext(deadLetterContext{context.WithoutCancel(ctx), ctx})
	}
}

// errRepeated is the cause of a rollback that keeps the writes of a failed run from being committed with those of the next one.
var errRepeated = errors.New("the handler failed and ran again in one transaction; use Install, or put middleware.Retry outside of this middleware")

// Done implements context.Context. An inner middleware.Retry calls it when the handler has failed and is about to run again.
func (c *txContext) Done() <-chan struct{} {
	var callers [2]uintptr
	runtime.Callers(2, callers[:])
	if isRetry(callers) {
		c.mu.Lock()
		if c.cause == nil {
			c.cause = errRepeated
		}
		c.mu.Unlock()
	}
	return c.Context.Done()
}

const retryFile = "/message/router/middleware/retry.go"

// isRetry reports whether the callers are those that middleware.Retry has while it waits.
func isRetry(callers [2]uintptr) bool {
	if is, ok := retryCallers.Load(callers); ok {
		return is.(bool) //nolint:forcetypeassert // Nothing else is stored.
	}
	frames := runtime.CallersFrames(callers[:])
	backoff, _ := frames.Next()
	// Files identify the callers, because inlining changes the names of functions.
	retry, _ := frames.Next()
	is := strings.Contains(backoff.File, "/cenkalti/backoff/") && strings.HasSuffix(retry.File, retryFile)
	retryCallers.Store(callers, is)
	return is
}

// warnOfInnerRetry logs if middleware.Retry is on the stack between this middleware and the caller. Behind a context that can end, such
// as that of middleware.Timeout, Retry never calls [txContext.Done]. Nothing then shows that a run has failed.
func (c *txContext) warnOfInnerRetry() {
	var callers [maxStackDepth]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	hasRetry := false
	for frame, more := frames.Next(); more; frame, more = frames.Next() {
		hasRetry = hasRetry || strings.HasSuffix(frame.File, retryFile)
		if !strings.HasSuffix(frame.Function, "/idempotency.(*delivery).handle") {
			continue
		}
		if hasRetry {
			c.logger.Error("idempotency: middleware.Retry runs inside the transaction and may commit the writes of a failed run; "+
				"remove it and use WithRetries", nil, watermill.LogFields{"handler": c.handler})
		}
		return
	}
}

// isWatermillSQL reports whether key belongs to watermill-sql, which puts its subscriber's transaction into the context.
func isWatermillSQL(key any) bool {
	return strings.HasPrefix(reflect.TypeOf(key).PkgPath(), "github.com/ThreeDotsLabs/watermill-sql/")
}

// replaceTx returns the transaction that holds the claim instead of watermill-sql's own. That one commits later, with the
// ack, or not at all: a crash in between would keep the claim and lose the handler's writes.
func (c *txContext) replaceTx(value any) any {
	if _, ok := value.(interface{ Commit() error }); !ok {
		return value
	}
	ours, theirs := reflect.ValueOf(c.tx), reflect.ValueOf(value)
	if ours.Type() == theirs.Type() {
		return c.tx
	}
	// Version 4 wraps a *sql.Tx or a pgx.Tx in a struct.
	if wrapper := reflect.Indirect(theirs); wrapper.Kind() == reflect.Struct && wrapper.Type() != reflect.TypeFor[sql.Tx]() && ours.Type().AssignableTo(wrapper.Field(0).Type()) {
		wrapped := reflect.New(wrapper.Type())
		wrapped.Elem().Set(wrapper)
		wrapped.Elem().Field(0).Set(ours)
		return wrapped.Interface()
	}
	_ = MarkRollback(c, fmt.Errorf("%w: the handler uses the transaction of watermill-sql's subscriber, which commits apart from the claim; use the store's DB() or package sqlstore", ErrNoTx))
	return nil
}
