package idempotency

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// txContext is the context of a handler while it runs. It leads to the transaction that holds the claim.
type txContext struct {
	context.Context //nolint:containedctx // It is a context itself.

	logger watermill.LoggerAdapter
	// retryCheck belongs to the handler's [registration].
	retryCheck *sync.Once

	handler string
	key     Key
	msg     *message.Message
	// tx is the result of [Tx.Raw].
	tx    any
	calls *calls

	mu    sync.Mutex
	ended bool
	// cause is why the transaction must roll back, see [MarkRollback].
	cause       error
	afterCommit []func(ctx context.Context) error
	runs        []run
}

type txContextKey struct{}

// Value implements context.Context.
func (c *txContext) Value(key any) any {
	if key == (txContextKey{}) {
		return c
	}
	value := c.Context.Value(key)
	if value != nil && isWatermillSQL(key) {
		return c.replaceTx(value)
	}
	return value
}

func txContextFrom(ctx context.Context) *txContext {
	c, _ := ctx.Value(txContextKey{}).(*txContext)
	return c
}

// end makes the transaction unavailable to the handler. It returns the cause of [MarkRollback], or nil.
func (c *txContext) end() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
	return c.cause
}

func (c *txContext) isRunning() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.ended
}

// errNoHandler is made once, because the stores get it for each statement outside of handlers.
var errNoHandler = fmt.Errorf("idempotency: %w; install the middleware on this handler and use the context of its message", ErrNoTx)

// whileRunning calls fn if ctx belongs to a handler that is running.
func whileRunning(ctx context.Context, fn func(c *txContext)) error {
	c := txContextFrom(ctx)
	if c == nil {
		return errNoHandler
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended {
		return fmt.Errorf("idempotency: event %q: %w; the handler has returned", c.key.EventID, ErrTxEnded)
	}
	fn(c)
	return nil
}

// TxFromContext returns the transaction that holds the claim. ctx is the message's context or made from it. T is the type that
// the store gives to handlers: pgx.Tx for package postgres, *sql.Tx for package sqlstore. It may be an interface that this
// type satisfies, such as the DBTX that sqlc generates.
//
// The error wraps [ErrNoTx] if ctx leads to no transaction of type T, and [ErrTxEnded] if the handler has returned. Only one
// goroutine at a time may use the transaction.
func TxFromContext[T any](ctx context.Context) (T, error) {
	var raw any
	err := whileRunning(ctx, func(c *txContext) {
		raw = c.tx
		c.retryCheck.Do(c.warnOfInnerRetry)
	})
	tx, ok := raw.(T)
	if err == nil && !ok {
		name := fmt.Sprintf("%T", raw)
		if s, ok := raw.(fmt.Stringer); ok {
			// A store's private type can name the interface that users know.
			name = s.String()
		}
		err = fmt.Errorf("idempotency: %w of type %v; this store's handlers get a %s", ErrNoTx, reflect.TypeFor[T](), name)
	}
	return tx, err
}

// Handler turns a function that takes the transaction as a parameter into a Watermill handler. T is inferred; see
// [TxFromContext].
func Handler[T any](fn func(ctx context.Context, tx T, msg *message.Message) ([]*message.Message, error)) message.HandlerFunc {
	id := new(byte)
	return func(msg *message.Message) ([]*message.Message, error) {
		ctx := msg.Context()
		tx, err := TxFromContext[T](ctx)
		if err == nil {
			err = txContextFrom(ctx).enter(run{id, msg})
		}
		if err != nil {
			return nil, err
		}
		return fn(ctx, tx, msg)
	}
}

// ConsumerHandler is [Handler] for functions that return no messages.
func ConsumerHandler[T any](fn func(ctx context.Context, tx T, msg *message.Message) error) message.NoPublishHandlerFunc {
	handler := Handler(func(ctx context.Context, tx T, msg *message.Message) ([]*message.Message, error) {
		return nil, fn(ctx, tx, msg)
	})
	return func(msg *message.Message) error {
		_, err := handler(msg)
		return err
	}
}

// run is a call of a handler that [Handler] made.
type run struct {
	handler *byte
	msg     *message.Message
}

// enter refuses a second run of a handler in one transaction, which would commit the writes of both.
func (c *txContext) enter(r run) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.Contains(c.runs, r) {
		c.cause = fmt.Errorf("%w: the handler ran twice in one transaction; use Install, or put middleware.Retry outside of this middleware", ErrSetup)
		return c.cause
	}
	c.runs = append(c.runs, r)
	return nil
}

// KeyFromContext returns the key of the event that ctx belongs to. The second result is false outside of a handler.
func KeyFromContext(ctx context.Context) (Key, bool) {
	if c := txContextFrom(ctx); c != nil {
		return c.key, true
	}
	return Key{}, false
}

// MarkRollback makes the middleware roll back and return cause, even if the handler returns no error. Use it inside code
// that hides errors, such as CQRS handlers under AckCommandHandlingErrors. The first cause wins. It is safe for concurrent
// use and returns the errors of [TxFromContext].
func MarkRollback(ctx context.Context, cause error) error {
	if cause == nil {
		cause = errors.New("MarkRollback was called without a cause")
	}
	return whileRunning(ctx, func(c *txContext) {
		if c.cause == nil {
			c.cause = cause
		}
	})
}

// AfterCommit registers a function that runs after the transaction has committed and before the message is acked. Functions run in
// order, and their context ends after 10 seconds. Their errors are logged and change nothing. A crash after the commit loses the
// call, so use it for hints, such as dropping a cache entry. It is safe for concurrent use and returns the errors of
// [TxFromContext].
func AfterCommit(ctx context.Context, fn func(ctx context.Context) error) error {
	if fn == nil {
		return errors.New("idempotency: AfterCommit: the function is nil")
	}
	return whileRunning(ctx, func(c *txContext) { c.afterCommit = append(c.afterCommit, fn) })
}
