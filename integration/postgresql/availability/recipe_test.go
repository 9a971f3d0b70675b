package availability_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
)

func TestGuideMakesTheStandbySynchronous(t *testing.T) {
	t.Parallel()
	recipe := manualtest.Block(t, "sql", "alter system set synchronous_standby_names")
	primary := availabilitytest.NewServer(t, "127.0.0.1")
	primary.NewStandby(t)
	conn := availabilitytest.Connect(t, primary.Config(t))

	// The standby of the test has another name.
	for statement := range strings.Lines(strings.ReplaceAll(recipe, "db2", "*")) {
		primary.Exec(t, statement)
	}

	await.Value(t, 1, func() (n int) {
		require.NoError(t, conn.QueryRow(t.Context(), "select count(*) from pg_stat_replication where sync_state = 'quorum'").Scan(&n))
		return n
	})
}
