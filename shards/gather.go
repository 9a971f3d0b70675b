package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// A page or a scrape asks several questions in a row. After a shard has left one unanswered, it gets little time for the rest.
const (
	suspectFor     = 5 * time.Second
	suspectTimeout = 250 * time.Millisecond
)

// question is a request to one shard.
type question[T any] func(ctx context.Context, shard Shard) ([]T, error)

// gather asks all shards. If some are down or silent, it returns the answers of the others with the error.
func gather[T any](ctx context.Context, s *Store, q question[T]) ([]T, error) {
	return atOnce(s, func(m *member) ([]T, error) { return askBriefly(ctx, m, q) })
}

// atOnce calls do for all shards concurrently, and joins the results in the order of their names.
func atOnce[T any](s *Store, do func(m *member) ([]T, error)) ([]T, error) {
	answers, errs := make([][]T, len(s.names)), make([]error, len(s.names))
	var asking sync.WaitGroup
	for i, name := range s.names {
		asking.Go(func() {
			some, err := do(s.members[name])
			answers[i], errs[i] = some, s.members[name].named(err)
		})
	}
	asking.Wait()
	return slices.Concat(answers...), errors.Join(errs...)
}

// askBriefly gives up before ctx ends, so that the caller has time to use the answers of other shards.
func askBriefly[T any](ctx context.Context, m *member, q question[T]) ([]T, error) {
	limit := maxSilence
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/4*3)
	}
	if at := m.silentAt.Load(); at != nil && time.Since(*at) < suspectFor {
		limit = min(limit, suspectTimeout)
	}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var some []T
	// Some drivers ignore the context while they connect.
	done := make(chan error, 1)
	go func() {
		var err error
		some, err = ask(limited, m, q)
		done <- err
	}()
	select {
	case err := <-done:
		if err == nil || limited.Err() == nil {
			return some, err
		}
	case <-limited.Done():
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if now := time.Now(); limit > suspectTimeout {
		m.silentAt.Store(&now)
	}
	return nil, fmt.Errorf("no answer; check its database: %w", limited.Err())
}

// ask turns a panic into an error, because the caller cannot recover from one in another goroutine.
func ask[T any](ctx context.Context, m *member, q question[T]) (_ []T, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v", r)
		}
	}()
	shard, err := m.get(ctx)
	if err != nil {
		return nil, err
	}
	return q(ctx, shard)
}

// oldest sorts the answers of all shards by time, and returns at most limit of them.
func oldest[T any](all []T, at func(T) time.Time, limit int) []T {
	slices.SortStableFunc(all, func(a, b T) int { return at(a).Compare(at(b)) })
	return all[:min(limit, len(all))]
}
