package pooltest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// ComparePGX is [Compare] for package postgres.
func ComparePGX(t *testing.T) {
	t.Helper()
	config := pgtest.Config(t, 3)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	_, err := pool.Exec(t.Context(), "create table item (id integer primary key, name text, price numeric, data bytea)")
	require.NoError(t, err)
	stores := make(map[sql.IsolationLevel]*postgres.Store)
	for _, level := range levels {
		var opts []postgres.Option
		if level != sql.LevelDefault {
			opts = append(opts, postgres.WithIsolation(pgxLevel(level)))
		}
		stores[level], err = postgres.Open(t.Context(), pool, opts...)
		require.NoError(t, err)
	}
	rapid.Check(t, func(r *rapid.T) {
		g := pgxGenerator{drawIsolation(r)}
		store, p := stores[g.named], pgxProgram(rapid.SliceOfN(rapid.Custom(g.step), 1, 6).Draw(r, "program"))
		idem, err := idempotency.New(store, idempotency.WithSubscriberID(rand.Text()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(r, err)
		if rapid.Bool().Draw(r, "after an event that began with a transaction") {
			_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				return nil, pgx.BeginFunc(msg.Context(), store.DB(), func(pgx.Tx) error { return nil })
			})(message.NewMessage("0", nil))
			require.NoError(r, err)
		}

		want := observePGX(r, pool, func(rec *recording) { p.run(r.Context(), rec, pool) })

		require.Equal(r, want, observePGX(r, pool, func(rec *recording) { p.run(r.Context(), rec, store.DB()) }), "outside of a handler")
		require.Equal(r, want, observePGX(r, pool, func(rec *recording) {
			runs := 0
			_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				runs, rec.lines = runs+1, nil
				p.run(msg.Context(), rec, store.DB())
				return nil, nil
			})(message.NewMessage("1", nil))
			require.NoError(r, err)
			require.True(r, runs == 1 || g.named == sql.LevelDefault, "the handler ran again at a named level")
		}), "in a handler")
	})
}

// observePGX returns what a program saw and what it left behind.
func observePGX(t *rapid.T, pool *pgxpool.Pool, run func(r *recording)) []string {
	_, err := pool.Exec(t.Context(), "delete from item; insert into item values (1, 'tea', 2.50, ''), (2, null, null, null)")
	require.NoError(t, err)
	r := &recording{}
	run(r)
	pgxCall{Method: "Query", Text: "select * from item order by id"}.run(t.Context(), r, pool)
	return r.lines
}

func pgxLevel(level sql.IsolationLevel) pgx.TxIsoLevel {
	return pgx.TxIsoLevel(tables.LevelName(level))
}

// pgxGenerator draws programs. Only statements in transactions may fail, because an ignored error is a known difference.
type pgxGenerator struct{ isolation }

func (g pgxGenerator) step(t *rapid.T) pgxStep { return g.draw(t, 0) }

func (g pgxGenerator) draw(t *rapid.T, depth int) pgxStep {
	switch kind := rapid.IntRange(0, 4).Draw(t, "step"); {
	case kind == 0:
		return pgxBatch(rapid.SliceOfN(rapid.Custom(func(t *rapid.T) pgxCall { return g.call(t, depth > 0) }), 0, 3).Draw(t, "batch"))
	case kind == 1 && depth > 0:
		return pgxCopy(rapid.SliceOfN(rapid.IntRange(1, 9), 0, 3).Draw(t, "copy"))
	case kind == 2 && depth < 2:
		return pgxTransaction{
			Options: pgx.TxOptions{IsoLevel: pgxLevel(g.ask(t, true))},
			Body:    rapid.SliceOfN(rapid.Custom(func(t *rapid.T) pgxStep { return g.draw(t, depth+1) }), 0, 4).Draw(t, "body"),
			Commits: rapid.Bool().Draw(t, "commits"),
		}
	}
	return g.call(t, depth > 0)
}

func (pgxGenerator) call(t *rapid.T, mayFail bool) pgxCall {
	id := rapid.IntRange(1, 4).Draw(t, "id")
	calls := []pgxCall{
		{Text: "select * from item order by id"},
		{Text: "select id, name from item where id = any($1) order by id", Args: []any{[]int{id, 9}}},
		{Text: "update item set name = @name where id = @id returning price", Args: []any{pgx.NamedArgs{"name": "é'; commit", "id": id}}},
		{Text: "delete from item where id = $1", Args: []any{id}},
		{Text: "insert into item (id, data) values ($1, $2) on conflict do nothing", Args: []any{id, []byte{0, 255}}},
	}
	if mayFail {
		calls = append(calls, pgxCall{Text: "insert into item values ($1) returning id", Args: []any{id}}, pgxCall{Text: "select 6 / (3 - n) from generate_series(1, 4) n"})
	}
	c := rapid.SampledFrom(calls).Draw(t, "statement")
	c.Method = rapid.SampledFrom([]string{"Exec", "Query", "QueryRow"}).Draw(t, "method")
	return c
}

// pgxTarget is a pool, a postgres.DB or a pgx.Tx.
type pgxTarget interface {
	Exec(ctx context.Context, text string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, text string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, text string, args ...any) pgx.Row
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource) (int64, error)
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
	Begin(ctx context.Context) (pgx.Tx, error)
}

// pgxStep is a part of a program that uses pgx.
type pgxStep interface {
	run(ctx context.Context, r *recording, on pgxTarget)
}

type pgxProgram []pgxStep

func (p pgxProgram) run(ctx context.Context, r *recording, on pgxTarget) {
	for _, s := range p {
		s.run(ctx, r, on)
	}
}

// pgxCall executes one statement.
type pgxCall struct {
	Method, Text string
	Args         []any
}

func (c pgxCall) run(ctx context.Context, r *recording, on pgxTarget) {
	c.read(r,
		func() (pgconn.CommandTag, error) { return on.Exec(ctx, c.Text, c.Args...) },
		func() (pgx.Rows, error) { return on.Query(ctx, c.Text, c.Args...) },
		func() pgx.Row { return on.QueryRow(ctx, c.Text, c.Args...) })
}

// read notes the result of the call's method. pgx lets Query return an error at once or in its rows, so only the rows count.
func (c pgxCall) read(r *recording, exec func() (pgconn.CommandTag, error), query func() (pgx.Rows, error), queryRow func() pgx.Row) {
	switch c.Method {
	case "Exec":
		if tag, err := exec(); r.ok(c.Text, err) {
			r.note(tag)
		}
	case "Query":
		rows, _ := query()
		if values, err := pgx.CollectRows(rows, pgx.RowToMap); r.ok(c.Text, err) {
			r.note(values, rows.CommandTag())
		}
	default:
		var values anyRow
		if r.ok(c.Text, queryRow().Scan(&values)) {
			r.note(values)
		}
	}
}

// anyRow is a [pgx.RowScanner] for any columns.
type anyRow []any

func (a *anyRow) ScanRow(rows pgx.Rows) (err error) {
	*a, err = rows.Values()
	return err
}

type pgxBatch []pgxCall

func (b pgxBatch) run(ctx context.Context, r *recording, on pgxTarget) {
	batch := &pgx.Batch{}
	for _, c := range b {
		batch.Queue(c.Text, slices.Clone(c.Args)...)
	}
	results := on.SendBatch(ctx, batch)
	for _, c := range b {
		c.read(r, results.Exec, results.Query, results.QueryRow)
	}
	r.ok("BatchResults.Close", results.Close())
}

// pgxCopy copies items with these IDs.
type pgxCopy []int

func (c pgxCopy) run(ctx context.Context, r *recording, on pgxTarget) {
	n, err := on.CopyFrom(ctx, pgx.Identifier{"item"}, []string{"id"}, pgx.CopyFromSlice(len(c), func(i int) ([]any, error) { return []any{c[i]}, nil }))
	r.ok("CopyFrom", err)
	r.note(n)
}

// pgxTransaction runs a program in a transaction, or in a savepoint if it is in one. Then it uses the transaction once more.
type pgxTransaction struct {
	Options pgx.TxOptions
	Body    pgxProgram
	Commits bool
}

func (t pgxTransaction) run(ctx context.Context, r *recording, on pgxTarget) {
	begin := on.Begin
	if db, ok := on.(interface {
		BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
	}); ok {
		begin = func(ctx context.Context) (pgx.Tx, error) { return db.BeginTx(ctx, t.Options) }
	}
	tx, err := begin(ctx)
	if !r.ok("Begin", err) {
		return
	}
	if t.Body.run(ctx, r, tx); t.Commits {
		r.ok("Commit", tx.Commit(ctx))
	}
	r.ok("Rollback", tx.Rollback(ctx))
	pgxCall{Method: "Exec", Text: "delete from item"}.run(ctx, r, tx)
}
