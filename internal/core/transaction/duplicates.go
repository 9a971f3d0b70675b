package transaction

import "context"

type duplicatesKey struct{}

// ExpectDuplicates returns a context that asks a store to look for the claims of a batch before it inserts them.
func ExpectDuplicates(ctx context.Context) context.Context {
	return context.WithValue(ctx, duplicatesKey{}, true)
}

// ExpectsDuplicates reports whether ctx comes from [ExpectDuplicates].
func ExpectsDuplicates(ctx context.Context) bool { return ctx.Value(duplicatesKey{}) != nil }
