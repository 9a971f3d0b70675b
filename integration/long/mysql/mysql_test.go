// Package mysql kills MariaDB and MySQL under consumers that compete for the same events. It starts both servers, so it needs
// mariadbd and the program that IDEMPOTENCY_MYSQLD names.
package mysql_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest/competing"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/mysqltest"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[competing.Consumer](killtest.Restart)
	leaktest.Main(m)
}

func TestKills(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*testing.T) *mysqltest.Node{"MariaDB": mysqltest.StartMariaDB, "MySQL": mysqltest.StartMySQL} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			competing.KillConsumersAndServers(killtest.Begin(t, 4), start(t))
		})
	}
}
