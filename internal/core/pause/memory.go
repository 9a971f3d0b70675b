package pause

import "context"

// MemoryStore is a store without a database that refuses a paused handler's claims itself. Only a
// type that embeds a [MemoryHook] can implement it, which keeps it out of the public API.
type MemoryStore interface {
	findOpenClaim(subscriberID string) <-chan struct{}
}

// MemoryHook returns a channel that's closed when one of the handler's open claims ends, or nil if
// there is no such claim.
type MemoryHook func(subscriberID string) <-chan struct{}

func (h MemoryHook) findOpenClaim(subscriberID string) <-chan struct{} {
	return h(subscriberID)
}

// HasStopped reports whether none of a paused handler's claims can still commit.
func HasStopped(store MemoryStore, subscriberID string) bool {
	return store.findOpenClaim(subscriberID) == nil
}

// AwaitStop waits until [HasStopped] is true, and returns false if ctx ends first.
func AwaitStop(ctx context.Context, store MemoryStore, subscriberID string) bool {
	for {
		ended := store.findOpenClaim(subscriberID)
		if ended == nil {
			return true
		}

		select {
		case <-ended:
		case <-ctx.Done():
			return false
		}
	}
}
