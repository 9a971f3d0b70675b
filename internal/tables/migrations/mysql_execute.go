package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"hash/crc32"
	"regexp"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// Events queue up behind a statement that's waiting for a table lock, so it gives up quickly
	// unless it's waiting for slow handlers.
	firstLockWait   = time.Second
	longestLockWait = 32 * time.Second

	// longestRetryPause keeps the attempts from taking much of the events' time during a backup.
	longestRetryPause = 16 * time.Second

	// longestVtgateLag is how long vtgate gets to learn of a new column.
	longestVtgateLag = time.Minute
)

// addColumnOnMySQL captures the table and the first column of a statement that adds columns.
var addColumnOnMySQL = regexp.MustCompile(`alter table (.+?)\s+add column (\w+)`)

// ExecuteOnMySQL runs migration scripts whose statements are separated by a semicolon and a
// newline. It creates the database named by schemaPrefix if necessary.
func ExecuteOnMySQL(ctx context.Context, db *sql.DB, schemaPrefix string, scripts ...string) error {
	_, isVitess, err := tables.FindVitess(ctx, db)
	if err != nil {
		return err
	}

	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	defer drivers.Discard(conn) // The pool must not reuse a session with these settings and locks.

	session := mySQLSession{conn: conn, schemaPrefix: schemaPrefix, isVitess: isVitess}
	if isVitess {
		// With any other strategy, Vitess would respond before the change has been made.
		_, err = conn.ExecContext(ctx, "set ddl_strategy = 'direct'")
	} else {
		err = session.setLockWait(ctx, firstLockWait)
	}
	if err != nil {
		return err
	}

	for _, script := range scripts {
		for _, statement := range splitStatements(script) {
			if err := session.apply(ctx, statement); err != nil {
				return err
			}
			if err := session.awaitVtgate(ctx, statement); err != nil {
				return err
			}
		}
	}
	return nil
}

// mySQLSession is the connection that a migration runs on.
type mySQLSession struct {
	conn         *sql.Conn
	schemaPrefix string
	isVitess     bool

	// lockWait is the session's current limit, which Vitess would ignore. It carries over to the
	// next statement, so that an index build starts with a limit that suits the handlers.
	lockWait time.Duration

	// retriedAt is the server's time just before the current attempt, unless that's the first.
	retriedAt string
}

// apply executes one statement of a migration. It retries after creating a missing database, and
// for as long as it can't get its locks.
func (s *mySQLSession) apply(ctx context.Context, statement string) error {
	s.retriedAt = ""
	pause := retryInterval

	for {
		began := time.Now()
		_, err := s.conn.ExecContext(ctx, statement)
		code, _ := drivers.MySQLCode(err)

		switch code {
		case sqlstate.NoDatabase:
			if _, err := s.conn.ExecContext(ctx, "create database if not exists "+withoutDot(s.schemaPrefix)); err != nil {
				return err
			}

		case sqlstate.LockWaitTimeout, sqlstate.Deadlock:
			if err := s.prepareRetry(ctx, time.Since(began), pause); err != nil {
				return err
			}
			pause = min(2*pause, longestRetryPause)

		case sqlstate.TableExists, sqlstate.DuplicateColumn, sqlstate.DuplicateIndex,
			sqlstate.CannotDrop, sqlstate.Duplicate:
			// Another instance or an interrupted run has already made this change.
			return nil

		default:
			return err
		}
	}
}

// prepareRetry follows an attempt that took the given time and didn't get its lock. It lets events
// catch up for the length of the pause.
func (s *mySQLSession) prepareRetry(ctx context.Context, took, pause time.Duration) error {
	if s.isVitess {
		return waitBeforeRetry(ctx)
	}

	lockWait, err := s.nextLockWait(ctx, took)
	if err != nil {
		return err
	}
	if err := s.setLockWait(ctx, lockWait); err != nil {
		return err
	}

	if err := s.awaitTurn(ctx); err != nil {
		return err
	}
	if !wait.Sleep(ctx, pause) {
		return ctx.Err()
	}
	return s.conn.QueryRowContext(ctx, "select concat(utc_timestamp(6))").Scan(&s.retriedAt)
}

// nextLockWait chooses the limit for the next attempt. Slow handlers may always overlap, so only a
// longer wait gets past them. Behind a backup, a longer wait would just block events for longer.
func (s *mySQLSession) nextLockWait(ctx context.Context, took time.Duration) (time.Duration, error) {
	longer := min(2*s.lockWait, longestLockWait)

	// An index build needs the lock at both ends, and a failure at the end loses all its work.
	hasLostBuild := took > s.lockWait+firstLockWait
	if hasLostBuild {
		return longer, nil
	}
	if s.retriedAt == "" {
		return s.lockWait, nil
	}

	// Some users may change the tables without being allowed to read them.
	hasSlowHandler, err := s.isRunningSince(ctx, s.retriedAt)
	if err != nil && !isMissingOnMySQL(err) && !isDeniedOnMySQL(err) {
		return 0, err
	}
	if hasSlowHandler {
		return longer, nil
	}
	return firstLockWait, nil
}

// isRunningSince reports whether a handler that began in the minute before the given time is still
// running. It looks for claims that only a dirty read can see, because the server's list of
// transactions requires the PROCESS privilege.
func (s *mySQLSession) isRunningSince(ctx context.Context, since string) (bool, error) {
	// With a statement-based binary log, the server refuses writes at the weaker levels.
	defer func() { _, _ = s.conn.ExecContext(ctx, "set session transaction isolation level repeatable read") }()

	committed, err := s.countClaimsBefore(ctx, since, "read committed")
	if err != nil {
		return false, err
	}
	all, err := s.countClaimsBefore(ctx, since, "read uncommitted")
	return all > committed, err
}

// countClaimsBefore counts the claims of one minute, at an isolation level that it leaves set.
func (s *mySQLSession) countClaimsBefore(ctx context.Context, end, level string) (int, error) {
	if _, err := s.conn.ExecContext(ctx, "set session transaction isolation level "+level); err != nil {
		return 0, err
	}

	table := s.schemaPrefix + claimTable
	scan := func(rows *sql.Rows, id *[]byte) error { return rows.Scan(id) }
	subscribers, err := tables.QueryAll(ctx, s.conn, scan, "select distinct subscriber_id from "+table)
	if err != nil {
		return 0, err
	}

	// With the subscriber named, the server reads only its newest claims.
	query := `select count(*) from ` + table + ` force index (idempotency_claim_age) where subscriber_id = ?
		and claimed_at between cast(? as datetime(6)) - interval 1 minute and cast(? as datetime(6))`

	var total int
	for _, subscriber := range subscribers {
		var count int
		if err := s.conn.QueryRowContext(ctx, query, subscriber, end, end).Scan(&count); err != nil {
			return 0, err
		}
		total += count
	}
	return total, nil
}

func (s *mySQLSession) setLockWait(ctx context.Context, limit time.Duration) error {
	// Only MariaDB runs the comment. Its limit on a statement's time would interrupt an index build.
	const format = "set session lock_wait_timeout = %d /*M! , max_statement_time = 0 */"

	s.lockWait = limit
	_, err := s.conn.ExecContext(ctx, fmt.Sprintf(format, limit/time.Second))
	return err
}

// awaitTurn takes a lock that lasts for the session, so that only one instance keeps retrying.
// Otherwise, the others would block events during its pauses. Some clusters have no such locks.
func (s *mySQLSession) awaitTurn(ctx context.Context) error {
	// A lock's name is limited to 64 characters.
	name := fmt.Sprintf("idempotency migration %x", crc32.ChecksumIEEE([]byte(s.schemaPrefix)))

	for {
		var isTaken bool
		err := s.conn.QueryRowContext(ctx, "select get_lock(?, 1) <=> 0", name).Scan(&isTaken)
		if sqlstate.IsTemporary(err) {
			return err
		}
		if !isTaken {
			return ctx.Err()
		}
	}
}

// awaitVtgate waits until vtgate accepts the columns that a statement has added, which takes it a
// few seconds. The step records its version afterwards, so other instances wait too.
func (s *mySQLSession) awaitVtgate(ctx context.Context, statement string) error {
	match := addColumnOnMySQL.FindStringSubmatch(statement)
	if !s.isVitess || match == nil {
		return nil
	}
	table, column := match[1], match[2]

	for deadline := time.Now().Add(longestVtgateLag); ; {
		err := s.conn.QueryRowContext(ctx, "select "+column+" from "+table+" limit 1").Scan(new(any))
		if err == nil || errors.Is(err, sql.ErrNoRows) || isDeniedOnMySQL(err) {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("vtgate still rejects the new column %s of %s; "+
				"if the VSchema lists that table's columns, add the new ones: %w", column, table, err)
		}
		if err := waitBeforeRetry(ctx); err != nil {
			return err
		}
	}
}
