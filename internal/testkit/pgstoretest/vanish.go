package pgstoretest

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// testKeepAlive looks at the settings only. One of the long runs lets hosts vanish.
func testKeepAlive(t *testing.T, open Open) {
	for own, want := range map[string]string{"0": "25000", "5000": "5000"} {
		config := pgtest.Config(t, 1)
		config.ConnConfig.RuntimeParams["tcp_user_timeout"] = own
		s := setup(t, open, config)
		s.execute(t, "create table {schema}.seen as select '' as setting")
		tx := s.requireNew(t, "1")
		require.NoError(t, s.handle(tx, "update {schema}.seen set setting = current_setting('tcp_user_timeout')"))
		require.NoError(t, tx.Commit(t.Context(), nil))

		var seen string
		require.NoError(t, s.beside.QueryRow(t.Context(), "select setting from "+s.Schema+".seen").Scan(&seen))

		require.Equal(t, want, seen)
	}
}
