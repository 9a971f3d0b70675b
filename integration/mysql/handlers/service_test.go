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
