// Package mysql kills consumers that compete for the same events. It needs MariaDB or MySQL.
package mysql_test

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/competing"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[competing.Consumer](killtest.Fail)
	goleak.VerifyTestMain(m)
}

func TestMySQLKilledConsumers(t *testing.T) {
	t.Parallel()
	competing.KillConsumers(killtest.Begin(t, 6))
}
