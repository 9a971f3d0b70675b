package olddriver

import (
	"context"
	"database/sql"
	"testing"

	"github.com/lib/pq"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

func TestDriverIsOld(t *testing.T) {
	require.NotImplements(t, (*interface{ SQLState() string })(nil), &pq.Error{})
}

func TestLockTimeoutIsRetried(t *testing.T) {
	db, schema := dbtest.PQ.Empty(t, 4)
	b := sqltest.Open(t, db, dbtest.PQ.Dialect, schema)
	holder, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	_, err = holder.ExecContext(t.Context(), "lock table effect")
	require.NoError(t, err)

	runs := 0
	err = dbtest.Deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
		runs++
		defer func() { _ = holder.Rollback() }()
		_, err := tx.ExecContext(ctx, "set local lock_timeout = '10ms'; "+dbtest.WriteLabel)
		return err
	})

	require.NoError(t, err)
	require.Greater(t, runs, 1)
	dbtest.RequireEffects(t, b, map[string]int{"label": 1})
}

func TestStalePlanIsTheDatabasesFault(t *testing.T) {
	db, _ := dbtest.PQ.Empty(t, 1)
	dbtest.ExecuteAll(t, db, "create table label (a int)", "prepare labels as select * from label", "alter table label add b int")

	_, err := db.ExecContext(t.Context(), "execute labels")

	require.Equal(t, idempotency.FaultDatabase, sqlstate.Fault(err), "%v", err)
}

// Only pgdriver closes the connection after this error.
func TestStatementTimeoutKeepsTheConnection(t *testing.T) {
	require.False(t, drivers.ClosesAfter(&pq.Error{Code: "57014"}))
}
