package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// request is an operation on one shard.
type request[T any] func(ctx context.Context, shard Shard) (T, error)

// noResult is the result of a [request] that only succeeds or fails.
type noResult struct{}

// gather runs the request on all shards concurrently, and returns one result per shard even if some
// of them fail. The result of a shard that times out or can't be opened is the zero value.
func gather[T any](ctx context.Context, s *Store, req request[T]) ([]T, error) {
	return fanOut(s, func(m *member) (T, error) {
		return runWithTimeout(ctx, m, req)
	})
}

// gatherLists is like [gather], but concatenates the lists that the shards return.
func gatherLists[T any](ctx context.Context, s *Store, req request[[]T]) ([]T, error) {
	lists, err := gather(ctx, s, req)
	return slices.Concat(lists...), err
}

// fanOut calls do for all shards concurrently, and returns the results and errors in the order of
// the shards' names.
func fanOut[T any](s *Store, do func(m *member) (T, error)) ([]T, error) {
	results := make([]T, len(s.names))
	errs := make([]error, len(s.names))

	var wg sync.WaitGroup
	for i, name := range s.names {
		wg.Go(func() {
			m := s.members[name]
			value, err := do(m)
			results[i] = value
			errs[i] = m.wrapError(err)
		})
	}
	wg.Wait()

	return results, errors.Join(errs...)
}

// runWithTimeout runs the request on one shard, and stops waiting for it after
// [member.requestTimeout].
func runWithTimeout[T any](ctx context.Context, m *member, req request[T]) (T, error) {
	timeout := m.requestTimeout(ctx)
	requestCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	type result struct {
		value T
		err   error
	}

	// The request needs its own goroutine, because some drivers ignore the context while they
	// connect.
	done := make(chan result, 1)
	go func() {
		value, err := runRequest(requestCtx, m, req)
		done <- result{value: value, err: err}
	}()

	var zero T
	select {
	case res := <-done:
		wasInterrupted := res.err != nil && requestCtx.Err() != nil
		if wasInterrupted {
			return zero, m.handleInterruption(ctx, timeout, requestCtx.Err())
		}
		return res.value, res.err
	case <-requestCtx.Done():
		return zero, m.handleInterruption(ctx, timeout, requestCtx.Err())
	}
}

// handleInterruption returns the error for a request that was cut short. It records a timeout for
// the shard, unless it was the caller that gave up.
func (m *member) handleInterruption(callerCtx context.Context, timeout time.Duration, cause error) error {
	if err := callerCtx.Err(); err != nil {
		return err
	}

	m.recordTimeout(timeout)
	return fmt.Errorf("the shard's database didn't respond in time: %w", cause)
}

// runRequest opens the shard if necessary and runs the request. It turns a panic into an error,
// because requests run on their own goroutines, where the store's caller couldn't recover it.
func runRequest[T any](ctx context.Context, m *member, req request[T]) (_ T, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v", r)
		}
	}()

	shard, err := m.get(ctx)
	if err != nil {
		var zero T
		return zero, err
	}
	return req(ctx, shard)
}

// oldest sorts the combined results of all shards by time, and returns at most limit of them.
// The limit must not be negative.
func oldest[T any](results []T, timeOf func(T) time.Time, limit int) []T {
	slices.SortStableFunc(results, func(a, b T) int { return timeOf(a).Compare(timeOf(b)) })
	return results[:min(limit, len(results))]
}
