package handlers

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func database(t *testing.T) handlertest.Database {
	t.Helper()
	return handlertest.Database{Server: servers.Address(t, servers.MySQL), Dialect: sqlstore.MySQL()}
}

func TestFailureOfTheFirstDeliveryIsNamed(t *testing.T) {
	t.Parallel()
	handlertest.FailureOfTheFirstDeliveryIsNamed(t, database(t))
}

func TestLastOneShips(t *testing.T) {
	t.Parallel()
	handlertest.LastOneShips(t, database(t))
}

func TestWrongBatchesAreFound(t *testing.T) {
	t.Parallel()
	handlertest.WrongBatchesAreFound(t, database(t), "update stock join (%s) e on stock.sku = e.sku set n = n - 1")
}

func TestCorrectBatchesPass(t *testing.T) {
	t.Parallel()
	handlertest.CorrectBatchesPass(t, database(t))
}

func TestOutboxOfABatchIsCompared(t *testing.T) {
	t.Parallel()
	handlertest.OutboxOfABatchIsCompared(t, database(t))
}
