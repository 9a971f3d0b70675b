// Package advice logs what a user should know about their program: likely mistakes, and the events
// that may be crashing the process. A [Listener]'s methods return nothing, so it can't change what
// happens to a message.
package advice

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/logs"
)

// Listener watches one middleware's deliveries, both as their tracer and as a listener for their
// results. Most of its state is there to keep a warning from being repeated for every message. It
// is safe for concurrent use.
type Listener struct {
	logger         watermill.LoggerAdapter
	isUnprotected  func(handler string) bool
	logsEveryEvent bool

	suspects suspects

	// isAnyTxUsed reports whether any handler has used its transaction yet.
	isAnyTxUsed atomic.Bool

	slowDuplicateOnce  sync.Once
	earlyAckOnce       sync.Once
	slowHandlerOnce    sync.Once
	installedTwiceOnce sync.Once

	// subscribers maps subscriber IDs to *subscriberState.
	subscribers sync.Map

	// rolledBack holds the events whose writes were rolled back, until one of their attempts
	// commits.
	rolledBack eventSet
}

// subscriberState is what a [Listener] knows about one subscriber ID.
type subscriberState struct {
	hasLoggedReplay atomic.Bool

	// duplicates counts the duplicates since the last processed event.
	duplicates atomic.Int64

	// handlers maps the names of the handlers that use this subscriber ID to *handlerState.
	handlers sync.Map
}

// handlerState is what a [Listener] knows about one handler.
type handlerState struct {
	// retryCheck makes us look for an inner middleware.Retry only once, because reading the stack
	// is slow.
	retryCheck sync.Once

	failures failureStreak
	writes   writeState
}

// NewListener returns a Listener for a process that has just started. isUnprotected reports whether
// a handler deliberately writes outside its transaction. If logsEveryEvent is true, every run of a
// handler is logged, whether or not its event is a suspect.
func NewListener(logger watermill.LoggerAdapter, isUnprotected func(handler string) bool, logsEveryEvent bool) *Listener {
	return &Listener{
		logger:         logger,
		isUnprotected:  isUnprotected,
		logsEveryEvent: logsEveryEvent,
		suspects:       suspects{started: map[subscription]bool{}, retries: map[event.Key]retryState{}},
	}
}

// Listen is an [event.Listener] that checks for the mistakes that show up in the results of
// attempts.
func (l *Listener) Listen(_ context.Context, result event.Result) {
	l.suspects.forgetRetry(result)
	l.checkSlowDuplicate(result)
	if result.SubscriberID == "" {
		return
	}

	handler := l.handler(result.SubscriberID, result.Handler)
	l.checkUnusedTx(handler, result)
	l.checkFailureStreak(handler, result)
	l.checkDuplicateStreak(result)
}

// InstalledTwice warns that a message has passed through the middleware twice.
func (l *Listener) InstalledTwice(outer *handlerctx.Context) {
	l.installedTwiceOnce.Do(func() {
		l.logger.Info("idempotency: middleware installed twice on this handler; only the outer one takes effect",
			outer.Fields())
	})
}

// TxTaken implements [handlerctx.Tracer]. It records that the handler uses its transaction. Since
// it's called from inside the handler, it's also our chance to find a middleware.Retry on the
// handler's stack.
func (l *Listener) TxTaken(c *handlerctx.Context) {
	handler := l.handler(c.Key.SubscriberID, c.Handler)
	l.recordTxUse(handler)

	handler.retryCheck.Do(func() {
		if handlerctx.HasInnerRetry() {
			const line = "idempotency: middleware.Retry runs inside the transaction " +
				"and may commit the writes of a failed run; remove middleware.Retry and use WithRetries instead"
			l.logger.Error(logs.RecordMistake(logs.InnerRetry, line), nil, c.Fields())
		}
	})
}

// TxUsed implements [handlerctx.Tracer]. It records that the handler relies on its transaction.
func (l *Listener) TxUsed(c *handlerctx.Context) {
	l.recordTxUse(l.handler(c.Key.SubscriberID, c.Handler))
}

func (l *Listener) handler(subscriberID, name string) *handlerState {
	return loadOrCreate[handlerState](&l.subscriber(subscriberID).handlers, name)
}

func (l *Listener) subscriber(subscriberID string) *subscriberState {
	return loadOrCreate[subscriberState](&l.subscribers, subscriberID)
}

// loadOrCreate returns the *T that m has for key, adding a zero T if there is none.
func loadOrCreate[T any](m *sync.Map, key string) *T {
	value, ok := m.Load(key)
	if !ok {
		value, _ = m.LoadOrStore(key, new(T))
	}
	return value.(*T) //nolint:forcetypeassert // Nothing else is stored.
}
