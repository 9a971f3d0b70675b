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
	p := box.dialect.(postgreSQL)
	exec := func(statement string, args ...any) {
		_, err := db.ExecContext(ctx, p.expand(statement), args...)
		require.NoError(t, err)
	}
	batch := func() (read int) {
		const count = "select seq_tup_read + idx_tup_fetch - $1 from pg_stat_xact_user_tables where schemaname = $2 and relname = 'idempotency_outbox'"
		require.NoError(t, box.transact(ctx, func(conn *sql.Conn) error {
			require.NoError(t, conn.QueryRowContext(ctx, count, 0, schema).Scan(&read))
			first, err := p.firstOffset(ctx, conn)
			require.NoError(t, err)
			next, err := p.takeBatch(ctx, conn)
			require.NoError(t, err)
			require.NotEmpty(t, next)
			require.NoError(t, p.setLeaseExpiry(ctx, conn, first.Int64, leaseDuration))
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

// A prepared statement would keep the plan that it got while the table was empty.
func TestPeekReadsFewRowsOfALargeTable(t *testing.T) {
	t.Parallel()
	ctx, schema := t.Context(), pgtest.Schema(t)
	db := stdlib.OpenDBFromPool(pgtest.Pool(t, 1))
	defer func() { require.NoError(t, db.Close()) }()
	conn, err := db.Conn(ctx)
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	p := postgreSQL{table: schema + ".messages"}
	require.NoError(t, execute(ctx, conn, p.expand(`create table {table} ("offset" bigint primary key) with (autovacuum_enabled = false)`), p.expand("vacuum analyze {table}")))
	for range 10 {
		hasMessages, err := p.peek(ctx, conn)
		require.NoError(t, err)
		require.False(t, hasMessages)
	}
	require.NoError(t, execute(ctx, conn, p.expand("insert into {table} select generate_series(1, 30000)"), "begin"))

	hasMessages, err := p.peek(ctx, conn)

	require.NoError(t, err)
	require.True(t, hasMessages)
	var read int
	require.NoError(t, conn.QueryRowContext(ctx, "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where schemaname = $1", schema).Scan(&read))
	require.NoError(t, execute(ctx, conn, "rollback"))
	require.Less(t, read, 1000)
}
