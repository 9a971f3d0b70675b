package background

import (
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"
)

// Shared lets polls share the results of a query, whose arguments are a K. It runs one query at a
// time, and is safe for concurrent use.
type Shared[K comparable, V any] struct {
	// querying is held while a query runs.
	querying lock

	// begun counts the queries that have begun.
	begun atomic.Int64

	// mu guards results, because a query that hangs can outlast its hold on querying.
	mu      sync.Mutex
	results map[K]result[V]
}

// result is what one query returned.
type result[V any] struct {
	value V
	err   error

	// number is the query's place in the order in which queries began.
	number   int64
	roundEnd time.Time

	// startup is the one that the query's handler was part of, if any.
	startup *Startup
}

// NewShared returns a Shared that has no results yet.
func NewShared[K comparable, V any]() *Shared[K, V] {
	return &Shared[K, V]{querying: newLock(), results: make(map[K]result[V])}
}

// Get returns a result that is recent enough for the [Poll] in ctx, and calls query if there is
// none. A poll must not modify the value. Without a poll, Get simply calls query.
//
// Errors are shared too, or each handler would try to connect during an outage.
func (s *Shared[K, V]) Get(ctx context.Context, key K, query func() (V, error)) (V, error) {
	poll, ok := ctx.Value(pollKey{}).(*Poll)
	if !ok {
		return query()
	}
	poll.wasShared.Store(true)
	begunBefore := s.begun.Load()

	release, err := s.querying.acquire(ctx)
	if err != nil {
		var zero V
		return zero, err
	}
	defer release()

	last, startup := s.load(key), StartupOf(ctx)
	isFresh := last.number > begunBefore
	isFromStartup := startup != nil && last.startup == startup && last.err == nil
	isFromRound := (!poll.needsFresh || isFromStartup) && last.roundEnd.Equal(poll.roundEnd)
	if isFresh || isFromRound {
		return last.value, last.err
	}

	next := result[V]{number: s.begun.Add(1), roundEnd: poll.roundEnd, startup: startup}
	next.value, next.err = query()

	// A handler that stops during the query must not fail the polls of the others.
	if !errors.Is(ctx.Err(), context.Canceled) {
		s.save(key, next)
	}
	return next.value, next.err
}

func (s *Shared[K, V]) load(key K) result[V] {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.results[key]
}

// save keeps a result unless a later query has overtaken it, and forgets earlier rounds.
func (s *Shared[K, V]) save(key K, latest result[V]) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if latest.number != s.begun.Load() {
		return
	}

	maps.DeleteFunc(s.results, func(_ K, r result[V]) bool {
		return r.roundEnd.Before(latest.roundEnd)
	})
	s.results[key] = latest
}
