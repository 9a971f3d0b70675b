package outbox

import (
	"database/sql"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// The table is almost empty until the broker fails, and its statistics and plans stay for a while.
func TestTurnReadsFewRowsOfALargeTable(t *testing.T) {
	t.Parallel()
	ctx, schema := t.Context(), pgtest.Schema(t)
	db := stdlib.OpenDBFromPool(pgtest.Pool(t, 1))
	defer func() { require.NoError(t, db.Close()) }()
	// With this table, the stores of other tests do not list the outbox.
	_, err := db.ExecContext(ctx, "create table "+schema+".idempotency_claim ()")
	require.NoError(t, err)
	require.NoError(t, Migrate(ctx, db, WithSchema(schema)))
	box, err := New(ctx, db, WithSchema(schema))
	require.NoError(t, err)
	p := postgreSQL{table: schema + ".idempotency_outbox"}
	exec := func(statement string, args ...any) {
		_, err := db.ExecContext(ctx, p.text(statement), args...)
		require.NoError(t, err)
	}
	batch := func() (read int) {
		const count = "select seq_tup_read + idx_tup_fetch - $1 from pg_stat_xact_user_tables where schemaname = $2 and relname = 'idempotency_outbox'"
		require.NoError(t, box.inTx(ctx, func(conn *sql.Conn) error {
			require.NoError(t, conn.QueryRowContext(ctx, count, 0, schema).Scan(&read))
			first, err := p.first(ctx, conn)
			require.NoError(t, err)
			next, err := p.take(ctx, conn)
			require.NoError(t, err)
			require.NotEmpty(t, next)
			require.NoError(t, p.setLease(ctx, conn, first.Int64, lease))
			require.NoError(t, p.delete(ctx, conn, []rowID{next[0].rowID}))
			return conn.QueryRowContext(ctx, count, read, schema).Scan(&read)
		}))
		return read
	}
	const insert = "insert into {table} (uuid, payload, metadata, transaction_id) select '', '', '{}', '1' from generate_series(1, $1)"
	exec("alter table {table} set (autovacuum_enabled = false)")
	exec(insert, 1)
	exec("vacuum analyze {table}")
	for range 10 {
		exec(insert, 1)
		batch()
	}

	exec(insert, 30_000)

	require.Less(t, batch(), 1000, "with the old plans")
	exec("analyze {table}")
	require.Less(t, batch(), 1000, "with new plans")
}
