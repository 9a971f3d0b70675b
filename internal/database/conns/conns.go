// Package conns shares the connections of a pool between the transactions of events and the rest of the program.
package conns

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"
	"weak"

	"github.com/watermill-idempotency/idempotency"
)

const (
	// maxWait is how long a caller waits for a full pool. Some brokers want a message back after 30 seconds, and the reason
	// should be logged before that.
	maxWait = 10 * time.Second

	// connectTimeout bounds opening a connection, for which a paused database may need to start.
	connectTimeout = 30 * time.Second
)

// OneWriter is the size for [LimitOf] that allows one transaction at a time, because the limit leaves one connection free.
const OneWriter = 2

// Limit bounds how many connections of a pool the transactions of events hold at once. A nil Limit sets no bound.
type Limit chan struct{}

// limits maps a weak pointer to each pool to its Limit. An entry is deleted when its pool is garbage collected.
var limits sync.Map

// LimitOf returns the limit of a pool that opens at most size connections, or any number if size is 0. All stores on the
// pool share it. One connection is left to others: if every handler takes a second one, one of them gets it and the others
// follow.
func LimitOf[Pool any](pool *Pool, size int) Limit {
	if size == 0 {
		size = 1 << 20
	}
	key := weak.Make(pool)
	l, isKnown := limits.LoadOrStore(key, make(Limit, max(1, size-1)))
	if !isKnown {
		runtime.AddCleanup(pool, limits.Delete, any(key))
	}
	return l.(Limit) //nolint:forcetypeassert // nothing else is stored
}

// Usage returns how many connections of a pool are in use, and how many it opens at most. That is 0 for any number.
type Usage func() (inUse, size int)

// UsageOf returns the usage of a pool of database/sql.
func UsageOf(db *sql.DB) Usage {
	return func() (inUse, size int) {
		stats := db.Stats()
		return stats.InUse, stats.MaxOpenConnections
	}
}

// Acquire takes a connection. Call [Limit.Release] when it is back in the pool.
func Acquire[Conn any](ctx context.Context, l Limit, connect func(ctx context.Context) (Conn, error)) (Conn, error) {
	return AcquireSoon(ctx, l, nil, connect)
}

// AcquireSoon is [Acquire], but fails with [idempotency.ErrSetup] if others use all connections for too long. A nil usage turns
// that check off.
func AcquireSoon[Conn any](ctx context.Context, l Limit, usage Usage, connect func(ctx context.Context) (Conn, error)) (conn Conn, err error) {
	if err := l.take(ctx, usage); err != nil {
		return conn, err
	}
	ctx, stop := context.WithTimeout(ctx, connectTimeout)
	defer stop()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if usage != nil {
		timer := time.AfterFunc(maxWait, func() {
			if inUse, size := usage(); size > 0 && inUse >= size {
				cancel(errFull(size))
			}
		})
		defer timer.Stop()
	}
	if conn, err = connect(ctx); err != nil {
		l.Release()
		if cause := context.Cause(ctx); errors.Is(cause, idempotency.ErrSetup) {
			return conn, cause
		}
		return conn, fmt.Errorf("connect: %w", err)
	}
	return conn, nil
}

// take waits until the limit allows another connection.
func (l Limit) take(ctx context.Context, usage Usage) error {
	if l == nil {
		return nil
	}
	// Only a caller that must wait needs a timer.
	select {
	case l <- struct{}{}:
		return nil
	default:
	}
	var expired <-chan time.Time
	if usage != nil {
		expired = time.After(maxWait)
	}
	select {
	case l <- struct{}{}:
		return nil
	case <-expired:
		_, size := usage()
		return errFull(size)
	case <-ctx.Done():
		return ctx.Err()
	}
}

func errFull(size int) error {
	return fmt.Errorf("%w: no connection became free within %v; let the pool open more than %d, one for each message in flight and one more",
		idempotency.ErrSetup, maxWait, size)
}

// Release lets another transaction take a connection.
func (l Limit) Release() {
	if l != nil {
		<-l
	}
}
