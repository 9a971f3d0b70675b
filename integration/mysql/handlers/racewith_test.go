package handlers

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

func TestLastOneShips(t *testing.T) {
	t.Parallel()
	d := database(t)
	db, err := sql.Open("mysql", d.Server)
	require.NoError(t, err)
	defer func() { require.NoError(t, db.Close()) }()
	// MySQL and MariaDB have different names for the variable.
	var name, level string
	require.NoError(t, db.QueryRowContext(t.Context(), "show variables where variable_name in ('tx_isolation', 'transaction_isolation')").Scan(&name, &level))

	handlertest.LastOneShips(t, d, "&"+name+"='READ-COMMITTED'", "&"+name+"='SERIALIZABLE'")
}
