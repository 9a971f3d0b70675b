// Package operator is for people on call. It shows which events and calls need a person, and settles them.
//
// [Handler] is a page, and [Run] a command with the same actions:
//
//	mux.Handle("/idempotency/", operator.Handler(store, authorise))
//	err := operator.Run(ctx, store, os.Args[2:], os.Stdin, os.Stdout)
//
// Give the page a store on a pool of its own, with two connections. On the consumers' pool, it waits for messages in flight.
package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
)

// Store is what the page and the command need. The stores in packages postgres and sqlstore implement it. If the store is an
// [idempotency.FailureLog], they also show failed events. If its database has the table of package parking, they show parked events.
// A wrapper keeps both if it has the method Unwrap() idempotency.Store.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}
