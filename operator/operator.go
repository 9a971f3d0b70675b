package operator

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// The package has two front ends over one shared core, and a file's name says where it belongs:
//
//   - cli*.go is the CLI, and web*.go is the web UI. Neither depends on the other.
//   - status*.go builds the overview, and lookup*.go finds particular events, calls and groups.
//   - change*.go takes a change from request to audit record, and action*.go defines each kind of
//     change.
//   - The other files hold the types, queries and texts that all of these share.
//
// Unexported types have exported fields and methods where the HTML templates or the CLI's JSON
// output need them.

// Store is the database that the web UI and CLI work on. The stores in packages postgres and
// sqlstore implement it.
//
// Failed events are shown if the store implements [idempotency.FailureLog], and parked events are
// shown if the parking tables exist. If you wrap a store in your own type, give that type an
// Unwrap() idempotency.Store method. Without it, you can't see failed events, parked events or
// outboxes, you can't search by partial ID, and changes are recorded only in the log.
//
// To view data, the database role needs SELECT on the library's tables; the UI tells you if it
// can't read the parking tables. To make changes, the role needs the same privileges as your
// service. For a read-only role, create the store with postgres.New or sqlstore.New and the
// ForOperators option. New doesn't create tables, so they must already exist.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}

// WithLogger wraps store so that [Handler] and [Run] log changes to l instead of slog.Default().
//
//	page := operator.Handler(operator.WithLogger(store, logger), authorise)
func WithLogger(store Store, l watermill.LoggerAdapter) Store {
	return &loggedStore{Store: store, logger: l}
}

// loggedStore attaches a logger to a store, because [Handler] and [Run] take no options.
type loggedStore struct {
	Store
	logger watermill.LoggerAdapter
}

// Unwrap lets [stores.Find] reach the optional interfaces of the wrapped store.
func (s *loggedStore) Unwrap() idempotency.Operator {
	return s.Store
}

// loggerOf returns the logger that was passed to [WithLogger], or the default logger.
func loggerOf(store Store) *slog.Logger {
	if logged, ok := stores.Find[*loggedStore](store); ok {
		return logs.To(logged.logger)
	}
	return logs.To(nil)
}
