// Package ncruces tests a driver that cannot be in one program with mattn's, because both register the name "sqlite3".
package ncruces

import (
	"testing"

	_ "github.com/ncruces/go-sqlite3/driver"

	"github.com/watermill-idempotency/idempotency/integration/internal/batchtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/parkingtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/searchtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/sqlstoretest"
	"github.com/watermill-idempotency/idempotency/integration/internal/storedtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/unprotectedtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

var drivers = dbtest.Drivers{dbtest.Ncruces}

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestStore(t *testing.T) {
	t.Parallel()
	sqlstoretest.Run(t, drivers)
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

func TestStoredMessages(t *testing.T) {
	t.Parallel()
	storedtest.Run(t, drivers)
}

func TestSearch(t *testing.T) {
	t.Parallel()
	searchtest.Run(t, drivers)
}

func TestRowsOfTheTestKit(t *testing.T) {
	t.Parallel()
	handlertest.Rows(t, dbtest.Drivers{dbtest.Ncruces})
}

func TestCanceledStatements(t *testing.T) {
	t.Parallel()
	unprotectedtest.RunCanceledStatements(t, dbtest.Drivers{dbtest.Ncruces})
}
