package stores

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// A server that refuses the connection hasn't said whether it's vtgate, and a wrong guess would
// last until the service restarts.
func TestFindVitessDoesNotGuessWhileTheServerIsUnavailable(t *testing.T) {
	t.Parallel()
	config := dbtest.MySQLConfig(t, "")
	admin := dbtest.OpenDB(t, "mysql", config.FormatDSN(), 1)
	config.User = config.DBName
	config.Passwd = ""
	dbtest.ExecuteAll(t, admin,
		"create user "+config.User+" with max_user_connections 1",
		"grant select on "+config.DBName+".* to "+config.User)
	t.Cleanup(func() { dbtest.ExecuteAll(t, admin, "drop user "+config.User) })

	db := dbtest.OpenDB(t, "mysql", config.FormatDSN(), 2)
	onlyConn, err := db.Conn(t.Context())
	require.NoError(t, err)

	_, _, err = tables.FindVitess(t.Context(), db)
	require.NoError(t, onlyConn.Close())
	require.ErrorContains(t, err, "max_user_connections")

	_, isVitess, err := tables.FindVitess(t.Context(), db)
	require.NoError(t, err)
	require.False(t, isVitess)
}
