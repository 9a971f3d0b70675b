package stores

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/parkingtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// MySQL gives the same error for a table that is closed and for one that does not exist.
func TestMySQLUserWithoutParkingIsToldAndNotRefused(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "")
	b := sqltest.Open(t, dbtest.OpenDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), config.DBName)
	b.Exec(t, "create user {schema} identified by 'secret'")
	defer b.Exec(t, "drop user {schema}")
	for _, table := range []string{"schema", "claim", "produced_message", "call", "failure"} {
		b.Exec(t, "grant select on {schema}.idempotency_"+table+" to {schema}")
	}
	config.User, config.Passwd = config.DBName, "secret"
	store, err := sqlstore.New(t.Context(), dbtest.OpenDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), sqlstore.ForOperators())
	require.NoError(t, err)

	var out strings.Builder
	require.NoError(t, operator.Run(t.Context(), store, []string{"status"}, nil, &out))

	require.Contains(t, out.String(), "can't see parked events")
}

func TestMySQLParksWithOneConnection(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "charset=latin1&clientFoundRows=true&sql_safe_updates=1&sql_mode=%27ANSI_QUOTES,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY%27")
	b := sqltest.Open(t, dbtest.OpenDB(t, "mysql", config.FormatDSN(), 1), sqlstore.MySQL(), config.DBName)
	parkingtest.Conform(t, b.Store, b.Exec)
}
