// Package galera kills the nodes of a Galera cluster under consumers that compete for the same events. It starts the cluster, so it
// needs the Debian package mariadb-server.
package galera_test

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

// Each consumer has a node of its own, so most conflicts appear at COMMIT.
func TestKills(t *testing.T) {
	t.Parallel()
	competing.KillConsumersAndServers(killtest.Begin(t, 4), mysqltest.StartCluster(t)...)
}
