package pgstoretest

import (
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// testKeepAlive looks at the settings only. One of the long runs lets hosts vanish.
func testKeepAlive(t *testing.T, open Open) {
	if !pgtest.IsOnLinux(t) {
		// macOS has no such socket option, so its server reports 0 even if the user has set a timeout.
		require.Equal(t, "0", userTimeoutInHandler(t, open, pgtest.Config(t, 1)))
		return
	}

	for own, want := range map[string]string{"0": "25000", "5000": "5000"} {
		config := pgtest.Config(t, 1)
		config.ConnConfig.RuntimeParams["tcp_user_timeout"] = own

		require.Equal(t, want, userTimeoutInHandler(t, open, config))
	}
}

func testNoKeepAliveOnMacOS(t *testing.T, open Open) {
	config := pgtest.Config(t, 1)
	pgtest.ImitateMacOS(t, config)

	require.Equal(t, "0", userTimeoutInHandler(t, open, config))
}

// userTimeoutInHandler processes an event and returns the tcp_user_timeout that its handler saw.
func userTimeoutInHandler(t *testing.T, open Open, config *pgxpool.Config) string {
	t.Helper()

	s := setup(t, open, config)
	s.execute(t, "create table {schema}.seen as select '' as setting")

	tx := s.requireNew(t, "1")
	require.NoError(t, s.handle(tx, "update {schema}.seen set setting = current_setting('tcp_user_timeout')"))
	require.NoError(t, tx.Commit(t.Context(), nil))

	var seen string
	require.NoError(t, s.beside.QueryRow(t.Context(), "select setting from "+s.Schema+".seen").Scan(&seen))
	return seen
}
