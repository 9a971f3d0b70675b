package drivertest

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMySQLGateWaitsOnceForATakenConnection(t *testing.T) {
	t.Parallel()
	config := mySQL(t, "")
	b := sqltest.Open(t, openDB(t, "mysql", config.FormatDSN(), 2), sqlstore.MySQL(), config.DBName)
	y := migratedYard(t, b.Store)
	y.park(stuck, "a1")
	taken, err := b.Pool.Conn(y.ctx)
	y.NoError(err)
	defer func() { y.NoError(taken.Close()) }()
	const events = 10

	for i := range events {
		y.True(y.isClosed("a", fmt.Sprint(i)))
	}

	y.Less(b.Pool.Stats().WaitCount, int64(events))
}

// MySQL gives the same error for a table that is closed and for one that does not exist.
func TestMySQLUserWithoutParkingIsToldAndNotRefused(t *testing.T) {
	t.Parallel()
	config := mySQL(t, "")
	b := sqltest.Open(t, openDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), config.DBName)
	b.Exec(t, "create user {schema} identified by 'secret'")
	defer b.Exec(t, "drop user {schema}")
	for _, table := range []string{"schema", "claim", "produced_message", "call", "failure"} {
		b.Exec(t, "grant select on {schema}.idempotency_"+table+" to {schema}")
	}
	config.User, config.Passwd = config.DBName, "secret"
	store, err := sqlstore.New(t.Context(), openDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), sqlstore.ForOperators())
	require.NoError(t, err)

	var out strings.Builder
	require.NoError(t, operator.Run(t.Context(), store, []string{"status"}, nil, &out))

	require.Contains(t, out.String(), "cannot see parked events")
}
