package pgtest

import (
	"net/url"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
)

// ForExample points DATABASE_URL at an empty database, and returns a pool on it. The examples that read this variable have no checked
// output, because go test would then run them under -short, which has no server.
func ForExample(t *testing.T) *pgxpool.Pool {
	t.Helper()
	config := Config(t, 1)
	config.ConnConfig.Database = Database(t, "")
	address, err := url.Parse(URL(t))
	require.NoError(t, err)
	address.Path = "/" + config.ConnConfig.Database
	t.Setenv("DATABASE_URL", address.String())
	return Open(t, config)
}
