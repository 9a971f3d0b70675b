// Package command tests cmd/idempotency on Vitess. It empties the keyspace "plain", so it cannot run beside other packages.
package command

import (
	"testing"

	_ "github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestVitessCommand(t *testing.T) {
	address := servers.Address(t, "IDEMPOTENCY_VITESS_URL")
	db := commandtest.OpenDB(t, "mysql", address+"plain?multiStatements=true")
	_, err := db.ExecContext(t.Context(), `drop table if exists idempotency_schema, idempotency_claim, idempotency_produced_message,
		idempotency_call, idempotency_failure, idempotency_change, idempotency_parked, idempotency_parked_name`)
	require.NoError(t, err)
	c := commandtest.Build(t).With("DATABASE_URL=" + address + "plain@primary")

	c.Fails(t, "run idempotency migrate", "status")
	c.CheckAll(t, db, sqlstore.MySQL(), "utc_timestamp() - interval 1 hour")
}
