package idempotencytest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"slices"
	"strings"
	"testing"
)

// database is the scratch database that the service under test runs against. It hides the
// differences between PostgreSQL, MySQL and SQLite.
type database interface {
	// startProxy gives one instance of the service a way to connect that reports each statement to
	// rec.
	startProxy(rec *recorder) (endpoint, error)

	// save remembers the current rows for restore.
	save() error

	// restore brings back the saved rows.
	restore(ids idMode) error

	// read returns the committed rows as of a single moment. Otherwise, a delayed message that moves
	// to its outbox during the read could be missing from both tables.
	read() (snapshot, error)

	// sessionLeaks describes what handlers have left behind in their sessions, such as locks.
	sessionLeaks() ([]string, error)

	// isWaitingForLock reports whether a statement is blocked by a lock. If the server doesn't
	// expose that, hasSlowStatement is the only evidence.
	isWaitingForLock(hasSlowStatement bool) bool

	// hasSingleWriter reports whether one event's transaction blocks all others, so that events
	// can't interleave.
	hasSingleWriter() bool

	// close releases the database for other tests.
	close() error
}

// endpoint tells one instance of the service how to connect to the database.
type endpoint struct {
	dsn string

	// driverName is empty for PostgreSQL, whose proxy works with any driver.
	driverName string

	// close drops the instance's connections and refuses new ones. It may be called more than once.
	close func()
}

// idMode says where generated IDs resume after the database has been restored.
type idMode int

const (
	// sameIDs makes the database generate the same IDs as in the baseline.
	sameIDs idMode = iota

	// advancedIDs skips far ahead, which reveals the columns and payload fields that contain
	// generated IDs.
	advancedIDs
)

// These are the numbers of IDs that each database skips for [advancedIDs]. They must exceed
// [counterStepLimit].
const (
	pgAdvancedIDStep     = 1_000_000
	mysqlAdvancedIDStep  = 2000
	sqliteAdvancedIDStep = 1_000_000
)

// openDatabase returns an empty database on the server that was passed to [Run].
func openDatabase(tb testing.TB, server string) (database, error) {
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
