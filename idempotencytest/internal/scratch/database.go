// Package scratch provides the databases that the service under test runs against. A test can reset
// a [Database] before each run, and compare the [Snapshot] that each run leaves.
package scratch

import (
	"context"
	"crypto/rand"
	"database/sql"
	"slices"
	"strings"
	"testing"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

// Database is the scratch database that the service under test runs against. It hides the
// differences between PostgreSQL, MySQL and SQLite.
type Database interface {
	// StartProxy gives one instance of the service a way to connect that reports each statement to
	// rec.
	StartProxy(rec *proxy.Recorder) (Endpoint, error)

	// Save remembers the current rows for Restore.
	Save() error

	// Restore brings back the saved rows.
	Restore(ids IDMode) error

	// Read returns the committed rows as of a single moment. Otherwise, a delayed message that moves
	// to its outbox during the read could be missing from both tables.
	Read() (Snapshot, error)

	// SessionLeaks describes what handlers have left behind in their sessions, such as locks.
	SessionLeaks() ([]string, error)

	// IsWaitingForLock reports whether a statement is blocked by a lock. If the server doesn't
	// expose that, hasSlowStatement is the only evidence.
	IsWaitingForLock(hasSlowStatement bool) bool

	// HasSingleWriter reports whether one event's transaction blocks all others, so that events
	// can't interleave.
	HasSingleWriter() bool

	// Close releases the database for other tests.
	Close() error
}

// Endpoint tells one instance of the service how to connect to the database.
type Endpoint struct {
	DSN string

	// DriverName is empty for PostgreSQL, whose proxy works with any driver.
	DriverName string

	// Close drops the instance's connections and refuses new ones. It may be called more than once.
	Close func()
}

// IDMode says where generated IDs resume after the database has been restored.
type IDMode int

const (
	// SameIDs makes the database generate the same IDs as in the baseline.
	SameIDs IDMode = iota

	// AdvancedIDs skips far ahead, which reveals the columns and payload fields that contain
	// generated IDs.
	AdvancedIDs
)

// These are the numbers of IDs that each database skips for [AdvancedIDs]. They must exceed
// [counterStepLimit].
const (
	pgAdvancedIDStep     = 1_000_000
	mysqlAdvancedIDStep  = 2000
	sqliteAdvancedIDStep = 1_000_000
)

// Open returns an empty database on the server that was passed to idempotencytest.Run.
func Open(tb testing.TB, server string) (Database, error) {
	tb.Helper()

	ctx := context.WithoutCancel(tb.Context())

	switch {
	case slices.Contains(sql.Drivers(), server):
		return &sqlite{driverName: server, dir: tb.TempDir()}, nil
	case mysqlDSN.MatchString(server):
		return openMySQL(ctx, server)
	default:
		return openPostgreSQL(ctx, server)
	}
}

func newDatabaseName() string {
	return "idempotencytest_" + strings.ToLower(rand.Text())
}
