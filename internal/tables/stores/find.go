package stores

import "github.com/watermill-idempotency/idempotency"

// maxWrappers keeps Find from looping forever on a store whose Unwrap method returns its own
// receiver.
const maxWrappers = 100

// Find unwraps an [idempotency.Store] or [idempotency.Operator] until it finds a T, much as
// errors.As does for errors. It returns the outermost match.
func Find[T any](store any) (T, bool) {
	var zero T

	for range maxWrappers {
		switch s := store.(type) {
		case T:
			return s, true
		case interface{ Unwrap() idempotency.Store }:
			store = s.Unwrap()
		case interface{ Unwrap() idempotency.Operator }:
			store = s.Unwrap()
		default:
			return zero, false
		}
	}
	return zero, false
}
