// Package unwrap finds what a user's wrapper around a store or a transaction would otherwise hide.
package unwrap

import "github.com/watermill-idempotency/idempotency/internal/limits"

// Find unwraps value until it finds a T, much as errors.As does for errors, and returns the
// outermost match. It follows Unwrap methods that return an A or a B, since the types that they
// return belong to the root package, which this one can't import.
func Find[T, A, B any](value any) (T, bool) {
	var zero T

	for range limits.MaxWrappers {
		switch v := value.(type) {
		case T:
			return v, true
		case interface{ Unwrap() A }:
			value = v.Unwrap()
		case interface{ Unwrap() B }:
			value = v.Unwrap()
		default:
			return zero, false
		}
	}
	return zero, false
}
