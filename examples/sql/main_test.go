package main

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestSQL(t *testing.T) {
	t.Setenv(string(servers.PostgreSQL), pgtest.URL(t)+"&search_path="+pgtest.Schema(t))
	brokertest.Run(t, servers.PostgreSQL, connect)
}

func TestRollingDeploymentKeepsTheOrder(t *testing.T) {
	t.Setenv(string(servers.PostgreSQL), pgtest.URL(t)+"&search_path="+pgtest.Schema(t))
	brokertest.Deploy(t, servers.PostgreSQL, connect)
}
