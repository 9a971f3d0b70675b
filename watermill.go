package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file has all that depends on undocumented behaviour of Watermill. Check it when Watermill has a new version.

// relays are the handlers of Watermill's Forwarder and Requeuer. Their messages carry other messages, or must pass as often
// as they come.
var relays = []string{"events_forwarder", "requeuer"}

// hasNoPublisher reports whether the router would refuse to publish. Watermill gives consumer handlers a publisher of this
// type.
func (d *delivery) hasNoPublisher() bool {
	name := message.PublisherNameFromCtx(d.ctx)
	return name == "message.disabledPublisher" || name == "<nil>"
}

// notingSubscriber notes when a message arrives, before all middleware.
type notingSubscriber struct {
	message.Subscriber
	topics    *sync.Map
	isCovered func(handler string) bool
}

// Subscribe implements message.Subscriber. The router ends ctx when it closes.
func (s notingSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	s.topics.Store(topic, true)
	noting, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
		if s.isCovered(message.HandlerNameFromCtx(msg.Context())) { //nolint:contextcheck // The message has its own context.
			noteArrival(ctx, msg)
		}
	})(s.Subscriber)
	if err != nil {
		return nil, err
	}
	return noting.Subscribe(ctx, topic)
}

// arrival is a message as it came from the broker. Outer middleware may have replaced it by a copy, which the router does not
// ack, or changed its context.
type arrival struct {
	msg *message.Message
	// ctx ends when the broker wants the message back.
	ctx context.Context //nolint:containedctx // It lasts as long as the message.
	// outer is the context that outer middleware gets. It is nil without Install.
	outer context.Context //nolint:containedctx // It lasts as long as the message.
	// closing is closed when the subscription ends. It is nil without Install.
	closing <-chan struct{}
	at      time.Time
	// timeout is that of an outer middleware.Timeout, or 0.
	timeout time.Duration

	// halfDone is the answer to an outer Retry after [errHalfDone]. Another attempt would repeat its writes or be a duplicate.
	halfDone error
}

type arrivalKey struct{}

func newArrival(msg *message.Message) *arrival {
	return &arrival{msg: msg, ctx: msg.Context(), at: time.Now()}
}

// noteArrival gives outer middleware a context that does not end. Otherwise middleware.Retry returns an error without calling this
// middleware when the router closes, and PoisonQueue takes a healthy message.
func noteArrival(subscription context.Context, msg *message.Message) {
	if a, ok := msg.Context().Value(arrivalKey{}).(*arrival); ok && a.msg == msg {
		return
	}
	a := newArrival(msg)
	a.closing = subscription.Done()
	// The subscriber of watermill-redisstream resends a copy without a context.
	if a.ctx.Done() == nil {
		a.ctx = endingContext{a.ctx, subscription}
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

func isRetry(callers [2]uintptr) bool {
	if is, ok := retryCallers.Load(callers); ok {
		return is.(bool) //nolint:forcetypeassert // Nothing else is stored.
	}
	frames := runtime.CallersFrames(callers[:])
	backoff, _ := frames.Next()
	// Files identify the callers, because inlining changes the names of functions.
	retry, _ := frames.Next()
	is := strings.Contains(backoff.File, "/cenkalti/backoff/") && strings.HasSuffix(retry.File, "/message/router/middleware/retry.go")
	retryCallers.Store(callers, is)
	return is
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
