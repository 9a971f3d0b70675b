package batch

import (
	"context"
	"reflect"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
)

// Store is what a batch needs from a store. The root package documents it as BatchStore.
type Store interface {
	ClaimBatch(ctx context.Context, claims []event.Claim) (transaction.Tx, []*event.Record, error)
}

// OwnInterface is like the type assertion store.(I), but fails if the methods may have been
// promoted from an embedded store. A promoted ClaimBatch would bypass the wrapper's own Claim.
func OwnInterface[I any](store any) (I, bool) {
	if embedsImplementation(reflect.TypeOf(store), reflect.TypeFor[I]()) {
		var zero I
		return zero, false
	}

	own, ok := store.(I)
	return own, ok
}

// embedsImplementation reports whether t is a struct, or a pointer to one, with an embedded field
// that implements iface.
func embedsImplementation(t, iface reflect.Type) bool {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct {
		return false
	}

	for _, field := range reflect.VisibleFields(t) {
		if !field.Anonymous {
			continue
		}
		if field.Type.Implements(iface) || reflect.PointerTo(field.Type).Implements(iface) {
			return true
		}
	}
	return false
}
