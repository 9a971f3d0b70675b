// Package stores runs the stores, the outbox and parking on PostgreSQL with pgx, and on SQLite with modernc. It is part of
// "make test", so it imports neither cgo nor an ORM.
//
// The scenarios are in integration/internal. The other folders run them with more drivers, on MySQL and on Vitess.
package stores

import (
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/backgroundtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/batchtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/migrationtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/parkingtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/repairtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/searchtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/sqlstoretest"
	"github.com/watermill-idempotency/idempotency/integration/internal/storedtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/unprotectedtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

var drivers = dbtest.Drivers{dbtest.PGX, dbtest.Modernc}

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestStore(t *testing.T) {
	t.Parallel()
	sqlstoretest.Run(t, drivers)
}

func TestNewStepReachesOldTables(t *testing.T) { //nolint:paralleltest // It changes the migrations of the process.
	for _, d := range drivers {
		migrationtest.Run(t, d)
	}
}

func TestBatches(t *testing.T) {
	t.Parallel()
	batchtest.Run(t, drivers)
}

func TestParking(t *testing.T) {
	t.Parallel()
	parkingtest.Run(t, drivers)
}

func TestOutbox(t *testing.T) {
	t.Parallel()
	outboxtest.Run(t, drivers)
}

func TestUnprotectedWrites(t *testing.T) {
	t.Parallel()
	unprotectedtest.Run(t, dbtest.Drivers{dbtest.PGXPool, dbtest.PGX, dbtest.Modernc}.WithWAL())
}

func TestBackgroundJobs(t *testing.T) {
	t.Parallel()
	backgroundtest.Run(t, drivers)
}

func TestRepairs(t *testing.T) {
	t.Parallel()
	repairtest.Run(t, drivers)
}

func TestStoredMessages(t *testing.T) {
	t.Parallel()
	storedtest.Run(t, dbtest.Drivers{dbtest.PGXPool, dbtest.PGX, dbtest.Modernc})
}

func TestSearch(t *testing.T) {
	t.Parallel()
	searchtest.Run(t, drivers)
}

func TestCanceledStatements(t *testing.T) {
	t.Parallel()
	unprotectedtest.RunCanceledStatements(t, dbtest.Drivers{dbtest.PGXPool, dbtest.PGX, dbtest.Modernc})
}
