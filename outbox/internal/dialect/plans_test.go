package dialect

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// The table is almost empty until the broker fails, and its statistics and plans stay for a while.
func TestTurnReadsFewRowsOfALargeTable(t *testing.T) {
	t.Parallel()
	ctx, schema := t.Context(), pgtest.Schema(t)
	p := openInSchema(t, schema)
	exec := func(statement string, args ...any) {
		_, err := p.db.ExecContext(ctx, p.expand(statement), args...)
		require.NoError(t, err)
	}
	batch := func() (read int) {
		const count = "select seq_tup_read + idx_tup_fetch - $1 from pg_stat_xact_user_tables where schemaname = $2 and relname = 'idempotency_outbox'"
		require.NoError(t, p.Transact(ctx, func(conn *sql.Conn) error {
			require.NoError(t, conn.QueryRowContext(ctx, count, 0, schema).Scan(&read))
			first, err := p.FirstOffset(ctx, conn)
			require.NoError(t, err)
			next, err := p.TakeBatch(ctx, conn)
			require.NoError(t, err)
			require.NotEmpty(t, next)
			require.NoError(t, p.SetLeaseExpiry(ctx, conn, first.Int64, LeaseDuration))
			require.NoError(t, p.Delete(ctx, conn, []RowID{next[0].RowID}))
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
	ctx := t.Context()
	p := openInSchema(t, pgtest.Schema(t))
	withoutBookmarks := postgreSQL{table: p.table}
	require.NoError(t, execute(ctx, p.db,
		p.expand("alter table {table} set (autovacuum_enabled = false)"),
		p.expand("vacuum analyze {table}")))
	_, err := queryInTx(ctx, p, p.FirstOffset)
	require.NoError(t, err)

	conn, err := p.db.Conn(ctx)
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()
	peek := func(want bool) {
		for _, d := range []postgreSQL{p, withoutBookmarks} {
			hasMessages, err := d.Peek(ctx, conn)
			require.NoError(t, err)
			require.Equal(t, want, hasMessages)
		}
	}
	for range 10 {
		peek(false)
	}
	const insert = "insert into {table} (uuid, transaction_id) select '', pg_current_xact_id() from generate_series(1, 30000)"
	require.NoError(t, execute(ctx, conn, p.expand(insert), "begin"))

	peek(true)

	const count = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relid = '{table}'::regclass"
	var read int
	require.NoError(t, conn.QueryRowContext(ctx, p.expand(count)).Scan(&read))
	require.NoError(t, execute(ctx, conn, "rollback"))
	require.Less(t, read, 1000)

	// Another test's DDL can discard a bad plan just in time. This counter needs PostgreSQL 14.
	hasGenericPlan, err := execAffected(ctx, conn, `select from pg_prepared_statements s
		where statement like 'select generate_series%' and to_jsonb(s) ->> 'generic_plans' <> '0'`)
	require.NoError(t, err)
	require.False(t, hasGenericPlan)
}

// PostgreSQL 18 prefers the primary key if ANALYZE has found nothing but deleted rows.
func TestBatchReadsFewPagesAfterAnalyzingDeletedRows(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	p := openInSchema(t, pgtest.Schema(t))
	require.NoError(t, execute(ctx, p.db,
		p.expand("alter table {table} set (autovacuum_enabled = false)"),
		p.expand("insert into {table} (uuid, transaction_id) select '', i::text::xid8 from generate_series(1, 50000) i"),
		p.expand("delete from {table}"),
		p.expand("analyze {table}"),
		p.expand(insertOneMessage)))

	var before, after int
	require.NoError(t, p.Transact(ctx, func(conn *sql.Conn) error {
		countPages := p.expand("select pg_stat_get_xact_blocks_fetched('{table}_pkey'::regclass)")
		require.NoError(t, conn.QueryRowContext(ctx, countPages).Scan(&before))

		batch, err := p.TakeBatch(ctx, conn)
		require.NoError(t, err)
		require.NoError(t, p.Delete(ctx, conn, []RowID{batch[0].RowID}))

		return conn.QueryRowContext(ctx, countPages).Scan(&after)
	}))

	require.Less(t, after-before, 50)
}

// An update moves a row, so the plan that finds rows by their location isn't enough on its own.
func TestDeleteFindsARowThatIsBeingUpdated(t *testing.T) {
	t.Parallel()
	deleteBesideTransaction(t, "update {table} set metadata = '{}'", "select")
}

// A discard takes its locks in this order, so the opposite one could deadlock.
func TestDeleteTakesTheAdvisoryLockBeforeAnyRow(t *testing.T) {
	t.Parallel()
	deleteBesideTransaction(t, "select pg_advisory_xact_lock(hashtextextended('{table}', 0))",
		"select from {table} for update nowait")
}

// deleteBesideTransaction deletes a batch that has to wait for another transaction's first
// statement. That transaction then runs its second statement and commits.
func deleteBesideTransaction(t *testing.T, first, second string) {
	t.Helper()
	ctx := t.Context()
	p := openInSchema(t, pgtest.Schema(t))
	require.NoError(t, execute(ctx, p.db, p.expand(insertOneMessage)))
	batch, err := queryInTx(ctx, p, p.TakeBatch)
	require.NoError(t, err)

	other, err := pgtest.Pool(t, 1).Begin(ctx)
	require.NoError(t, err)
	defer func() { _ = other.Rollback(ctx) }()
	_, err = other.Exec(ctx, p.expand(first))
	require.NoError(t, err)

	deleted := make(chan error, 1)
	go func() { deleted <- p.Delete(ctx, p.db, []RowID{batch[0].RowID}) }()
	await.True(t, func() (isWaiting bool) {
		const query = "select count(*) > 0 from pg_locks where not granted and pg_backend_pid() = any (pg_blocking_pids(pid))"
		require.NoError(t, other.QueryRow(ctx, query).Scan(&isWaiting))
		return isWaiting
	})
	_, err = other.Exec(ctx, p.expand(second))
	require.NoError(t, err)
	require.NoError(t, other.Commit(ctx))

	require.NoError(t, await.Receive(t, deleted))
	waiting, err := queryInTx(ctx, p, p.Backlog)
	require.NoError(t, err)
	require.Zero(t, waiting.Messages)
}

func TestSchedulerReadsFewRowsOfALargeTable(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	p := openInSchema(t, pgtest.Schema(t))
	d := postgreSQLDelayed{outbox: p}
	insert := func(count int) {
		const query = "insert into {delayed} (due_at, envelope) select '2000-01-01', '' from generate_series(1, $1)"
		_, err := p.db.ExecContext(ctx, d.expand(query), count)
		require.NoError(t, err)
	}
	rowsRead := func() int {
		const count = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_user_tables where relid = '{delayed}'::regclass"
		var before, after int
		require.NoError(t, p.Transact(ctx, func(conn *sql.Conn) error {
			require.NoError(t, conn.QueryRowContext(ctx, d.expand(count)).Scan(&before))

			entries, err := d.List(ctx, conn, 10)
			require.NoError(t, err)
			var ids []int64
			for _, e := range entries {
				ids = append(ids, e.ID)
			}
			_, err = d.Move(ctx, conn, ids)
			require.NoError(t, err)

			// A peek runs with the session's own settings.
			require.NoError(t, execute(ctx, conn, "set local enable_seqscan = on; set local enable_sort = on"))
			_, err = d.Peek(ctx, conn)
			require.NoError(t, err)

			return conn.QueryRowContext(ctx, d.expand(count)).Scan(&after)
		}))
		return after - before
	}
	insert(1)
	require.NoError(t, execute(ctx, p.db,
		d.expand("alter table {delayed} set (autovacuum_enabled = false)"),
		d.expand("vacuum analyze {delayed}")))
	for range 10 {
		insert(1)
		rowsRead()
	}

	insert(30_000)

	require.Less(t, rowsRead(), 100, "with the old plans")
	require.NoError(t, execute(ctx, p.db, d.expand("analyze {delayed}")))
	require.Less(t, rowsRead(), 100, "with new plans")
}
