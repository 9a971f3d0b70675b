package unjoined_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/unjoined"
)

// BenchmarkWatch measures the cost for a correct handler.
func BenchmarkWatch(b *testing.B) {
	for b.Loop() {
		unjoined.Watch(nil, func() {}, nil)
	}
}

// BenchmarkNote measures the cost for a statement that is 30 calls deep, while a handler runs in another goroutine.
func BenchmarkNote(b *testing.B) {
	started := make(chan struct{})
	go unjoined.Watch(nil, func() { close(started); <-b.Context().Done() }, nil)
	<-started
	for b.Loop() {
		noteAt(30)
	}
}

func noteAt(depth int) {
	if depth == 0 {
		unjoined.Note(nil)
		return
	}
	noteAt(depth - 1)
}
