package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// maxLockWait limits the wait for a lock held by anything other than the pool's own events. The
	// forwarder logs the second such timeout in a row, so a transaction that was left open is
	// reported after a minute.
	maxLockWait = 30 * time.Second

	// takeoverDelay is how long the holder of an expired lease gets to acquire the write lock. It's
	// several times the 100 ms that SQLite sleeps between attempts.
	takeoverDelay = 400 * time.Millisecond
)

// A method of [sqlite] returns one of these errors, before changing anything, if it can't continue
// without the write lock. [sqlite.Transact] handles them, so they never reach the forwarder.
var (
	errNeedsLock            = errors.New("the statement needs the write lock")
	errNeedsLockForTakeover = fmt.Errorf("%w to replace an expired lease", errNeedsLock)
)

// Transact first runs fn without the write lock, so that an idle forwarder doesn't compete with
// handlers for it. If fn needs the lock, Transact runs fn again in a transaction that takes the
// lock up front, because SQLite doesn't let a transaction wait for the lock once it has read.
//
// The connection is never discarded after an error, since the database may be in memory.
func (s *sqlite) Transact(ctx context.Context, fn func(conn *sql.Conn) error) error {
	err := s.inReadTx(ctx, fn)
	switch {
	case errors.Is(err, errNeedsLockForTakeover):
		return s.inWriteTx(ctx, s.beginTakeover, fn)
	case errors.Is(err, errNeedsLock):
		return s.inWriteTx(ctx, s.begin, fn)
	default:
		return err
	}
}

func (s *sqlite) PeekConn(ctx context.Context) (*sql.Conn, error) {
	return s.pool.Conn(ctx)
}

// inReadTx runs fn in a transaction that's always rolled back. It retries while a writer is
// blocking readers, which happens without write-ahead logging.
func (s *sqlite) inReadTx(ctx context.Context, fn func(conn *sql.Conn) error) error {
	var noLimit conns.Limit
	conn, err := conns.Acquire(ctx, noLimit, s.pool.Conn)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	ctx, cancel := context.WithTimeout(ctx, maxLockWait)
	defer cancel()

	return tables.RetryWhileBusy(ctx, func() error {
		defer func() { _ = s.rollback(ctx, conn) }()

		if err := s.exec(ctx, conn, "begin"); err != nil {
			return err
		}
		return fn(conn)
	})
}

// inWriteTx takes the write lock with begin, runs fn and commits. It queues for the lock along with
// the pool's events, because a busy consumer would starve it if it only tried the lock from time to
// time.
func (s *sqlite) inWriteTx(
	ctx context.Context, begin func(context.Context, *sql.Conn) error, fn func(conn *sql.Conn) error,
) (err error) {
	conn, err := conns.Acquire(ctx, s.writeQueue, s.pool.Conn)
	if err != nil {
		return err
	}
	defer s.writeQueue.Release()
	defer func() {
		s.writeConn.Store(nil)
		if err != nil {
			_ = s.rollback(ctx, conn)
		}
		_ = conn.Close()
	}()

	ctx, cancel := context.WithTimeout(ctx, maxLockWait)
	defer cancel()

	if err := begin(ctx, conn); err != nil {
		return err
	}
	s.writeConn.Store(conn)

	if err := fn(conn); err != nil {
		return err
	}
	return s.commit(ctx, conn)
}

// beginTakeover is like begin, for a transaction that will replace an expired lease.
func (s *sqlite) beginTakeover(ctx context.Context, conn *sql.Conn) error {
	if err := s.letHolderFinish(ctx, conn); err != nil {
		return err
	}
	return s.begin(ctx, conn)
}

// letHolderFinish waits until the write lock is free, then leaves it to others for a moment. The
// holder of an expired lease may be alive, and just stuck behind a slow handler while trying to
// delete the messages it has published. Taking over right away would publish those messages again.
func (s *sqlite) letHolderFinish(ctx context.Context, conn *sql.Conn) error {
	if err := s.begin(ctx, conn); err != nil {
		return err
	}
	if err := s.rollback(ctx, conn); err != nil {
		return err
	}

	wait.Sleep(ctx, takeoverDelay)
	return ctx.Err()
}

func (s *sqlite) hasWriteLock(q Querier) bool {
	return q == Querier(s.writeConn.Load())
}

// begin waits for the write lock and begins a transaction that holds it.
func (*sqlite) begin(ctx context.Context, conn *sql.Conn) error {
	return tables.SQLite{}.Begin(ctx, conn)
}

// commit retries while readers are blocking it, which happens without write-ahead logging.
func (s *sqlite) commit(ctx context.Context, conn *sql.Conn) error {
	return tables.RetryWhileBusy(ctx, func() error { return s.exec(ctx, conn, "commit") })
}

func (*sqlite) rollback(ctx context.Context, conn *sql.Conn) error {
	return tables.Rollback(ctx, tables.SQLite{}, conn)
}
