package main

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestSQL(t *testing.T) {
	t.Setenv(pgtest.URLVariable, pgtest.URL(t)+"&search_path="+pgtest.Schema(t))
	brokertest.Run(t, pgtest.URLVariable, connect)
}
