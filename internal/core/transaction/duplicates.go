package transaction

import (
	"context"
)

// duplicatesKey marks a batch that probably consists of duplicates, as during a replay. Package
// batch sets it, and package claims reads it on behalf of the stores. It travels in the context
// because the public ClaimBatch method, which users can wrap, has no parameter for it.
type duplicatesKey struct{}

// WithDuplicatesHint returns a context that asks the store to look for a batch's existing claims
// before it tries to insert them.
func WithDuplicatesHint(ctx context.Context) context.Context {
	return context.WithValue(ctx, duplicatesKey{}, true)
}

// HasDuplicatesHint reports whether ctx comes from [WithDuplicatesHint].
func HasDuplicatesHint(ctx context.Context) bool {
	return ctx.Value(duplicatesKey{}) != nil
}
