package stores

import "github.com/watermill-idempotency/idempotency"

// maxWrappers ends the search in a store whose Unwrap method returns its own receiver.
const maxWrappers = 100

// Find returns the outermost implementation of T in an [idempotency.Store] or an [idempotency.Operator], and in those that it wraps.
func Find[T any](store any) (found T, ok bool) {
	for range maxWrappers {
		switch s := store.(type) {
		case T:
			return s, true
		case interface{ Unwrap() idempotency.Store }:
			store = s.Unwrap()
		case interface{ Unwrap() idempotency.Operator }:
			store = s.Unwrap()
		}
	}
	return found, false
}
