package sqlstore_test

import (
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// An example with output would also run under -short, which has no server.
func TestExample(t *testing.T) {
	config := pgtest.Config(t, 1)
	config.ConnConfig.Database = pgtest.Database(t, "")
	address, err := url.Parse(pgtest.URL(t))
	require.NoError(t, err)
	address.Path = "/" + config.ConnConfig.Database
	t.Setenv("DATABASE_URL", address.String())

	Example()

	var labels int
	require.NoError(t, pgtest.Open(t, config).QueryRow(t.Context(), "select count(*) from label").Scan(&labels))
	require.Equal(t, 1, labels)
}
