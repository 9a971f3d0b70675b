package scratch

import (
	"context"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestPostgreSQLReadSeesOneMoment(t *testing.T) {
	t.Parallel()
	ctx, table := t.Context(), pgtest.Schema(t)+".reminder"

	others := pgtest.Pool(t, 1)
	exec := func(statement string) {
		_, err := others.Exec(ctx, statement)
		require.NoError(t, err)
	}
	exec("create table " + table + " as select 7 as id")

	// The row goes away after it has been counted, but before it's downloaded.
	config := pgtest.Config(t, 1).ConnConfig
	config.Tracer = afterSelect(func() { exec("delete from " + table) })
	conn, err := pgx.ConnectConfig(ctx, config)
	require.NoError(t, err)
	p := &postgresql{ctx: ctx, conn: conn, tables: []pgTable{{QuotedName: table, Name: "reminder"}}}
	defer func() { require.NoError(t, p.Close()) }()

	for _, want := range []string{"7\n", ""} {
		tables, err := p.Read()
		require.NoError(t, err)
		require.Equal(t, want, tables["reminder"].Rows)
	}

	// A read that fails must not pass for empty tables.
	p.tables[0].QuotedName = "missing_table"
	_, err = p.Read()
	require.ErrorContains(t, err, "missing_table")

	require.NoError(t, conn.Close(ctx))
	_, err = p.Read()
	require.ErrorContains(t, err, "conn closed")
}

// afterSelect is a tracer that calls itself whenever a SELECT has finished.
type afterSelect func()

func (afterSelect) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	return ctx
}

func (fn afterSelect) TraceQueryEnd(_ context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	if data.CommandTag.Select() {
		fn()
	}
}
