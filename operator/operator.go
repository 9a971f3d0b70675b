package operator

import (
	"context"
	"log/slog"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// Store is the database that the page and the command read and change. The stores in packages postgres and sqlstore implement it.
//
// Failed events are shown if the store is an [idempotency.FailureLog]. Parked events are shown if its database has the tables of
// package parking. If you wrap a store in a type of your own, give that type the method Unwrap() idempotency.Store. Without it, the
// page finds no failed or parked events, outboxes or parts of IDs, and records changes only in the log.
//
// To look, the database role needs SELECT on the library's tables. If it lacks that on the tables of parking, the page says that it
// cannot see parked events. To make changes, the role needs the same privileges as your service. If the role may only read, create the
// store with New and the option ForOperators of its package. New creates no tables, so your service must have created them.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}

// WithLogger returns the store for a [Handler] or [Run] that logs changes to l. The default is slog.Default().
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
