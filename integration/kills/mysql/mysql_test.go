// Package mysql kills consumers that compete for the same events. It needs MariaDB or MySQL.
package mysql_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/competing"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[competing.Consumer](killtest.Fail)
	leaktest.Main(m)
}

func TestMySQLKilledConsumers(t *testing.T) {
	t.Parallel()
	competing.KillConsumers(killtest.Begin(t, 6))
}
