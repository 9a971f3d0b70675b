package batch

import (
	"context"
	"reflect"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
)

// Store is what a batch needs of a store. The root package documents it as BatchStore.
type Store interface {
	ClaimBatch(ctx context.Context, claims []event.Claim) (transaction.Tx, []*event.Record, error)
}

// OwnInterface returns the store as an I, unless it may have inherited that from a store that it embeds. An inherited ClaimBatch would
// bypass the Claim of the wrapper.
func OwnInterface[I, S any](store S) (own I, ok bool) {
	t, wanted := reflect.TypeOf(store), reflect.TypeFor[I]()
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t.Kind() == reflect.Struct {
		for _, field := range reflect.VisibleFields(t) {
			if field.Anonymous && (field.Type.Implements(wanted) || reflect.PointerTo(field.Type).Implements(wanted)) {
				return own, false
			}
		}
	}
	own, ok = any(store).(I)
	return own, ok
}
