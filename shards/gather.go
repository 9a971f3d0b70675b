package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// A page of the web UI or a metrics scrape makes several requests in a row. To keep an unresponsive
// shard from stalling each of them, a shard that has timed out gets only reducedTimeout for the
// next reducedTimeoutPeriod.
const (
	reducedTimeout       = 250 * time.Millisecond
	reducedTimeoutPeriod = 5 * time.Second
)

// request is an operation on one shard. It returns a slice so that the results from several shards
// can be concatenated. Requests without results use struct{} for T.
type request[T any] func(ctx context.Context, shard Shard) ([]T, error)

// gather runs the request on all shards concurrently. If some of them fail or time out, it returns
// the results of the others along with the error.
func gather[T any](ctx context.Context, s *Store, req request[T]) ([]T, error) {
	return fanOut(s, func(m *member) ([]T, error) {
		return runWithTimeout(ctx, m, req)
	})
}

// fanOut calls do for all shards concurrently, and combines the results and errors in the order of
// the shards' names.
func fanOut[T any](s *Store, do func(m *member) ([]T, error)) ([]T, error) {
	results := make([][]T, len(s.names))
	errs := make([]error, len(s.names))

	var wg sync.WaitGroup
	for i, name := range s.names {
		wg.Go(func() {
			m := s.members[name]
			values, err := do(m)
			results[i] = values
			errs[i] = m.wrapError(err)
		})
	}
	wg.Wait()

	return slices.Concat(results...), errors.Join(errs...)
}

// runWithTimeout runs the request on one shard, and stops waiting for it after
// [member.requestTimeout].
func runWithTimeout[T any](ctx context.Context, m *member, req request[T]) ([]T, error) {
	timeout := m.requestTimeout(ctx)
	requestCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	type result struct {
		values []T
		err    error
	}

	// The request needs its own goroutine, because some drivers ignore the context while they
	// connect.
	done := make(chan result, 1)
	go func() {
		values, err := runRequest(requestCtx, m, req)
		done <- result{values: values, err: err}
	}()

	select {
	case res := <-done:
		wasInterrupted := res.err != nil && requestCtx.Err() != nil
		if !wasInterrupted {
			return res.values, res.err
		}
	case <-requestCtx.Done():
	}

	if err := ctx.Err(); err != nil {
		return nil, err
	}

	// Missing the reduced timeout doesn't count, so the shard eventually gets the full timeout
	// again.
	if timeout > reducedTimeout {
		now := time.Now()
		m.timedOutAt.Store(&now)
	}
	return nil, fmt.Errorf("no answer; check its database: %w", requestCtx.Err())
}

// requestTimeout returns how long to wait for the shard to respond.
func (m *member) requestTimeout(ctx context.Context) time.Duration {
	timeout := shardTimeout

	// Leave the caller a quarter of its time to use the results from the other shards.
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/4*3)
	}

	timedOutAt := m.timedOutAt.Load()
	if timedOutAt != nil && time.Since(*timedOutAt) < reducedTimeoutPeriod {
		timeout = min(timeout, reducedTimeout)
	}
	return timeout
}

// runRequest opens the shard if necessary and runs the request. It turns a panic into an error,
// because requests run on their own goroutines, where the store's caller couldn't recover it.
func runRequest[T any](ctx context.Context, m *member, req request[T]) (_ []T, err error) {
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("panic: %v", r)
		}
	}()

	shard, err := m.get(ctx)
	if err != nil {
		return nil, err
	}
	return req(ctx, shard)
}

// oldest sorts the combined results of all shards by time, and returns at most limit of them.
// The limit must not be negative.
func oldest[T any](results []T, timeOf func(T) time.Time, limit int) []T {
	slices.SortStableFunc(results, func(a, b T) int { return timeOf(a).Compare(timeOf(b)) })
	return results[:min(limit, len(results))]
}
