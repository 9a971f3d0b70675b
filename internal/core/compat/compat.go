// Package compat reads names, stacks and private fields that Watermill and its adapters do not document. Other packages, such as install,
// also rely on undocumented behaviour. CONTRIBUTING.md lists the places to check when Watermill has a new version.
package compat

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// relays are the handlers of Watermill's Forwarder and Requeuer. Their messages carry other messages, or must pass as often
// as they come. A Forwarder with another name looks like any handler, so the user leaves it out of Install.
var relays = []string{"events_forwarder", "requeuer"}

// These are the router's names for the publisher of a consumer handler, and for a nil publisher.
const (
	disabledPublisher = "message.disabledPublisher"
	nilPublisher      = "<nil>"
)

// poisonedHandler is middleware.PoisonedHandlerKey, whose package would bring further dependencies.
const poisonedHandler = "handler_poisoned"

// IsRelay reports whether the messages of a handler must pass untouched.
func IsRelay(handler string) bool { return slices.Contains(relays, handler) }

// IsDeadLetter reports whether middleware.PoisonQueue has marked the message as failed, in the handler that its context names.
func IsDeadLetter(msg *message.Message) bool {
	handler := msg.Metadata.Get(poisonedHandler)
	return handler != "" && handler == message.HandlerNameFromCtx(msg.Context())
}

// HasFailedIn reports whether middleware.PoisonQueue has marked the message as failed in a handler. The mark is empty if other middleware
// has replaced the message's context.
func HasFailedIn(msg *message.Message, handler string) bool {
	marked, ok := msg.Metadata[poisonedHandler]
	return ok && (marked == handler || marked == "")
}

// ClearFailure removes the mark of a dead letter that is replayed, so that [HasFailedIn] reports only a new failure.
func ClearFailure(msg *message.Message, handler string) {
	if HasFailedIn(msg, handler) {
		msg.Metadata = maps.Clone(msg.Metadata)
		delete(msg.Metadata, poisonedHandler)
	}
}

// WithDelay returns a copy of msg whose metadata has the delay of delay.WithContext, if its context has one. A stored message loses its
// context, and only Watermill's publisher can read that value.
func WithDelay(msg *message.Message) *message.Message {
	msg = msg.CopyWithContext()
	// With AllowNoDelay, it cannot fail.
	_ = delayWriter.Publish("", msg)
	return msg
}

var delayWriter, _ = delay.NewPublisher(nowhere{}, delay.PublisherConfig{AllowNoDelay: true})

type nowhere struct{ message.Publisher }

func (nowhere) Publish(string, ...*message.Message) error { return nil }

// IsDisabled reports whether pub is the publisher of a consumer handler.
func IsDisabled(pub message.Publisher) bool { return fmt.Sprintf("%T", pub) == disabledPublisher }

// HasNoPublisher reports whether the router would refuse to publish.
func HasNoPublisher(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == disabledPublisher || HasNilPublisher(ctx)
}

// HasNilPublisher reports whether the handler has no publisher that the router could decorate or close.
func HasNilPublisher(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == nilPublisher
}

// isInRetry reports whether the frame belongs to middleware.Retry. Either its file or its function may get another name.
func isInRetry(frame runtime.Frame) bool {
	// The folder identifies the package, because inlining puts the caller's name in front of the function's.
	_, file, isMiddleware := strings.Cut(frame.File, "/message/router/middleware/")
	return isMiddleware && (file == "retry.go" || strings.Contains(frame.Function, ".Retry.Middleware"))
}

// retryCallers caches [IsRetry]. It needs no release, because it has at most one entry for each pair of call sites in the program.
var retryCallers sync.Map

// IsRetry reports whether the callers are those that middleware.Retry has while it waits.
func IsRetry(callers [2]uintptr) bool {
	if is, ok := retryCallers.Load(callers); ok {
		return is.(bool) //nolint:forcetypeassert // Nothing else is stored.
	}
	// The copy keeps the argument off the heap for all later calls.
	frames := runtime.CallersFrames(slices.Clone(callers[:]))
	backoff, _ := frames.Next()
	retry, _ := frames.Next()
	is := strings.Contains(backoff.File, "/cenkalti/backoff/") && isInRetry(retry)
	retryCallers.Store(callers, is)
	return is
}

// HasInnerRetry reports whether middleware.Retry is on the stack between the caller and the function that runs the handler.
func HasInnerRetry(runsHandler any) bool {
	outermost := runtime.FuncForPC(reflect.ValueOf(runsHandler).Pointer()).Name()
	var callers [limits.MaxStackDepth]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	hasRetry := false
	for frame, more := frames.Next(); more; frame, more = frames.Next() {
		if frame.Function == outermost {
			return hasRetry
		}
		hasRetry = hasRetry || isInRetry(frame)
	}
	return false
}

// IsWatermillSQL reports whether key belongs to watermill-sql, which puts its subscriber's transaction into the context.
func IsWatermillSQL(key any) bool {
	return strings.HasPrefix(reflect.TypeOf(key).PkgPath(), "github.com/ThreeDotsLabs/watermill-sql/")
}

// ReplaceTx returns the transaction that holds the claim instead of watermill-sql's own. That one commits later, with the
// ack, or not at all: a crash in between would keep the claim and lose the handler's writes.
func ReplaceTx(value, tx any) (any, error) {
	if _, ok := value.(interface{ Commit() error }); !ok {
		return value, nil
	}
	ours, theirs := reflect.ValueOf(tx), reflect.ValueOf(value)
	if ours.Type() == theirs.Type() {
		return tx, nil
	}
	// Version 4 wraps a *sql.Tx or a pgx.Tx in a struct.
	if wrapper := reflect.Indirect(theirs); wrapper.Kind() == reflect.Struct && wrapper.Type() != reflect.TypeFor[sql.Tx]() && ours.Type().AssignableTo(wrapper.Field(0).Type()) {
		wrapped := reflect.New(wrapper.Type())
		wrapped.Elem().Set(wrapper)
		wrapped.Elem().Field(0).Set(ours)
		return wrapped.Interface(), nil
	}
	return nil, fmt.Errorf("%w: the handler uses the transaction of watermill-sql's subscriber, which commits apart from the claim; use the store's DB() or package sqlstore", fault.ErrNoTx)
}
