package main

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestRedis(t *testing.T) {
	t.Parallel()
	brokertest.Run(t, servers.Redis, connect)
}
