package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestVitessCommand(t *testing.T) {
	address := os.Getenv("IDEMPOTENCY_VITESS_URL")
	if address == "" {
		t.Skip("run make vitess")
	}
	db := openDB(t, "mysql", address+"plain?multiStatements=true")
	_, err := db.ExecContext(t.Context(), `drop table if exists idempotency_schema, idempotency_claim, idempotency_produced_message,
		idempotency_call, idempotency_failure, idempotency_parked, idempotency_parked_name`)
	require.NoError(t, err)
	c := command{[]string{"DATABASE_URL=" + address + "plain@primary"}}

	c.fails(t, "run idempotency migrate", "status")
	testCommand(t, c, db, "utc_timestamp() - interval 1 hour")
}
