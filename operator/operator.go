package operator

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// Store is the database that the web UI and CLI work on. The stores in packages postgres and sqlstore implement it.
//
// Failed events are shown if the store implements [idempotency.FailureLog], and parked events are shown if the parking
// tables exist. If you wrap a store in your own type, give that type an Unwrap() idempotency.Store method. Without it,
// you can't see failed events, parked events or outboxes, you can't search by partial ID, and changes are recorded only
// in the log.
//
// To view data, the database role needs SELECT on the library's tables; the UI tells you if it can't read the parking
// tables. To make changes, the role needs the same privileges as your service. For a read-only role, create the store
// with postgres.New or sqlstore.New and the ForOperators option. New doesn't create tables, so they must already exist.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}

// WithLogger wraps store so that [Handler] and [Run] log changes to l instead of slog.Default().
//
//	page := operator.Handler(operator.WithLogger(store, logger), authorise)
func WithLogger(store Store, l watermill.LoggerAdapter) Store { return &loggedStore{store, l} }

type loggedStore struct {
	Store
	logger watermill.LoggerAdapter
}

// Unwrap leads to the optional interfaces of the store.
func (s *loggedStore) Unwrap() idempotency.Operator { return s.Store }

func loggerOf(store Store) *slog.Logger {
	if s, ok := stores.Find[*loggedStore](store); ok {
		return logs.To(s.logger)
	}
	return logs.To(nil)
}
