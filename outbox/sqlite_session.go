package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// maxLockWait bounds the wait for a lock that no event of the pool holds. Forward logs the second such failure in a row, so a
	// transaction that somebody has left open shows after a minute.
	maxLockWait = 30 * time.Second

	// takeoverPause is several times the 100 ms that SQLite sleeps between two tries for a lock.
	takeoverPause = 400 * time.Millisecond
)

// The methods of [sqlite] return these errors to [sqlite.inTx], before they have changed anything.
var (
	errNeedsLock = errors.New("the statement needs the write lock")
	errTakeover  = fmt.Errorf("%w to replace an expired lease", errNeedsLock)
)

// inTx runs do without the write lock, so that a forwarder with nothing to do only reads. If do asks for that lock, it runs again in
// a transaction that begins with it. SQLite does not let a transaction wait for the lock once it has read.
//
// No error closes the connection, because the database may be in memory.
func (s *sqlite) inTx(ctx context.Context, do func(conn *sql.Conn) error) error {
	err := s.read(ctx, do)
	if errors.Is(err, errNeedsLock) {
		return s.write(ctx, errors.Is(err, errTakeover), do)
	}
	return err
}

// read runs do and rolls back. It repeats that while a writer keeps readers out, which happens without write-ahead logging.
func (s *sqlite) read(ctx context.Context, do func(conn *sql.Conn) error) error {
	conn, err := conns.Acquire(ctx, nil, s.pool.Conn)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	ctx, cancel := context.WithTimeout(ctx, maxLockWait)
	defer cancel()
	return tables.UntilFree(ctx, func() error {
		defer func() { _ = s.rollback(ctx, conn) }()
		if err := s.exec(ctx, conn, "begin"); err != nil {
			return err
		}
		return do(conn)
	})
}

// write takes its turn among the pool's events. If it only tried the lock now and then, a busy consumer would starve it.
func (s *sqlite) write(ctx context.Context, isTakeover bool, do func(conn *sql.Conn) error) (err error) {
	conn, err := conns.Acquire(ctx, s.writers, s.pool.Conn)
	if err != nil {
		return err
	}
	defer s.writers.Release()
	defer func() {
		s.writer.Store(nil)
		if err != nil {
			_ = s.rollback(ctx, conn)
		}
		_ = conn.Close()
	}()
	ctx, cancel := context.WithTimeout(ctx, maxLockWait)
	defer cancel()
	if isTakeover {
		if err := s.letHolderFinish(ctx, conn); err != nil {
			return err
		}
	}
	if err := s.begin(ctx, conn); err != nil {
		return err
	}
	s.writer.Store(conn)
	if err := do(conn); err != nil {
		return err
	}
	return s.commit(ctx, conn)
}

// letHolderFinish waits until the write lock is free, and then leaves it to others for a moment. A lease also expires if a slow
// handler keeps its holder from deleting what it has published. Taking that lease would publish those messages again.
func (s *sqlite) letHolderFinish(ctx context.Context, conn *sql.Conn) error {
	if err := s.begin(ctx, conn); err != nil {
		return err
	}
	if err := s.rollback(ctx, conn); err != nil {
		return err
	}
	wait.Sleep(ctx, takeoverPause)
	return ctx.Err()
}

func (s *sqlite) hasLock(on querier) bool { return on == querier(s.writer.Load()) }

func (*sqlite) begin(ctx context.Context, conn *sql.Conn) error {
	return tables.SQLite{}.Begin(ctx, conn)
}

// commit waits for readers, which is needed without write-ahead logging.
func (s *sqlite) commit(ctx context.Context, conn *sql.Conn) error {
	return tables.UntilFree(ctx, func() error { return s.exec(ctx, conn, "commit") })
}

func (*sqlite) rollback(ctx context.Context, conn *sql.Conn) error {
	return tables.Rollback(ctx, tables.SQLite{}, conn)
}

// check calls locate, and fails if the database is read-only. It does not wait for the write lock, because a handler may hold that
// for long. SQLite refuses a write after a read at once if the lock is taken.
func (s *sqlite) check(ctx context.Context, locate func(context.Context, querier) error) error {
	return s.read(ctx, func(conn *sql.Conn) error {
		if err := locate(ctx, conn); err != nil {
			return err
		}
		if _, err := s.load(ctx, conn, []int64{0}); err != nil {
			return err
		}
		if err := s.exec(ctx, conn, "delete from {table} where id = 0"); drivers.SQLiteCode(err) != sqlstate.SQLiteBusy {
			return err
		}
		return nil
	})
}
