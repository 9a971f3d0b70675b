package unjoined_test

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

type pool struct{}

func (pool) Owns(any) bool          { return true }
func (pool) Syntax() sqltext.Syntax { return sqltext.PostgreSQL }

// seasoned returns a watcher that lets statements pass unchecked.
func seasoned() *unjoined.Watcher {
	w := &unjoined.Watcher{}
	for range 1000 {
		w.Watch(nil, func() {}, nil)
	}
	return w
}

func TestWatchBesideOtherStatements(t *testing.T) {
	t.Parallel()
	reports := func(w *unjoined.Watcher, runs int) (n int) {
		for range runs {
			w.Watch(nil, func() {
				var job sync.WaitGroup
				job.Go(func() { noteAt(0) })
				job.Wait()
				noteAt(0)
			}, func(handlerctx.Miss, string) { n++ })
		}
		return n
	}

	require.Equal(t, 100, reports(&unjoined.Watcher{}, 100))
	sampled := reports(seasoned(), 5000)
	require.Positive(t, sampled)
	require.Less(t, sampled, 2500)
}

// This test isn't parallel, because another test's watcher would make every operation a sample.
func TestRefusalDoesNotDependOnSampling(t *testing.T) {
	w := seasoned()

	for range 200 {
		w.Watch(nil, func() {
			// A search that finds no handler makes the sampling skip the next operations.
			isJobRefused := make(chan bool)
			go func() { isJobRefused <- unjoined.RefuseMessage() }()

			require.False(t, <-isJobRefused)
			require.True(t, unjoined.RefuseMessage())
		}, func(miss handlerctx.Miss, _ string) {
			require.Equal(t, handlerctx.RefusedWithoutContext, miss)
		})
	}
}

// BenchmarkWatch measures the cost for a correct handler.
func BenchmarkWatch(b *testing.B) {
	w := seasoned()
	for b.Loop() {
		w.Watch(nil, func() {}, nil)
	}
}

// BenchmarkNote measures the cost for a statement that is 30 calls deep, while a handler runs in another goroutine.
func BenchmarkNote(b *testing.B) {
	started := make(chan struct{})
	go seasoned().Watch(nil, func() { close(started); <-b.Context().Done() }, nil)
	<-started
	for b.Loop() {
		noteAt(30)
	}
}

func noteAt(depth int) {
	if depth == 0 {
		unjoined.NoteStatement(nil, pool{}, "select 1")
		return
	}
	noteAt(depth - 1)
}
