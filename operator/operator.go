package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
)

// Store is the database that the page and the command read and change. The stores in packages postgres and sqlstore implement it.
//
// Failed events are shown if the store is an [idempotency.FailureLog]. Parked events are shown if its database has the tables of
// package parking. If you wrap a store in a type of your own, give that type the method Unwrap() idempotency.Store. Without it, failed
// and parked events are not found.
//
// To look, the database role needs SELECT on the library's tables. If it lacks that on the tables of parking, the page says that it
// cannot see parked events. To make changes, the role needs the same privileges as your service. If the role may only read, create the
// store with New and the option ForOperators of its package. New creates no tables, so your service must have created them.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}
