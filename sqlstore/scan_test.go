package sqlstore_test

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"
	"uuid"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

type address struct{ City string }

// scanCase is an SQL expression and the type of the variable that it's scanned into.
type scanCase struct {
	expression string
	into       reflect.Type
}

func into[T any](expression string) scanCase {
	return scanCase{expression: expression, into: reflect.TypeFor[T]()}
}

var scansThatWork = []scanCase{
	into[[]string]("array['fragile', '', 'a \"b\", c']"),
	into[[]string]("'{}'::text[]"),
	into[[]string]("null::text[]"),
	into[*[]string]("array['fragile']"),
	into[*[]string]("null::text[]"),
	into[[]*int64]("array[1, null]::bigint[]"),
	into[[][]int32]("array[[1, 2], [3, 4]]"),
	into[[2]float64]("array[0.1, 'Infinity']::float8[]"),
	into[[][]byte]("array['\\x00ff'::bytea]"),
	into[[]time.Time]("array['2026-03-02 09:14:00.123456+02'::timestamptz]"),
	into[[]string]("array['pg_class'::regclass]"), // pgx doesn't know this type
	into[pgtype.Array[string]]("'[0:1]={a,b}'::text[]"),
	into[pgtype.FlatArray[byte]]("array[1, 2]::int2[]"),
	into[pgtype.Range[int32]]("int4range(1, 5)"),
	into[pgtype.Range[pgtype.Date]]("daterange('2026-03-02', null)"),
	into[pgtype.Range[int32]]("'empty'::int4range"),
	into[address](`'{"City": "Lyon"}'::jsonb`),
	into[*address](`'{"City": "Lyon"}'::json`),
	into[*address]("'null'::jsonb"),
	into[*address]("null::jsonb"),
	into[[]address](`'[{"City": "Lyon"}]'::jsonb`),
	into[map[string]int](`'{"boxes": 2}'::jsonb`),
	into[address]("'<address><City>Lyon</City></address>'::xml"),
	into[netip.Prefix]("'10.0.0.0/8'::cidr"),
	into[[16]byte]("'0195559c-7d40-7000-8000-000000000001'::uuid"),
	into[uuid.UUID]("'0195559c-7d40-7000-8000-000000000001'::uuid"),
	into[pgtype.PreallocBytes]("'\\x00ff'::bytea"),
	into[pgxBytes]("'ab'::bytea"),
	into[pgxText]("''::text"),
	into[pgxText]("null::text"),
	into[pgxNumber]("7::int4"),
	into[any]("array[1, 2]"),
	into[[]byte](`'{"City": "Lyon"}'::jsonb`),
}

var scansThatFail = []scanCase{
	into[[]int64]("array['fragile']"),
	into[[]string]("array[null]::text[]"),
	into[address]("'[1]'::jsonb"),
	into[address]("'Lyon'::text"),
	into[string]("null::text"),
	into[int]("'null'::jsonb"),
	into[time.Time]("'infinity'::timestamptz"),
	into[time.Duration]("'1 hour'::interval"),
	into[net.IP]("'10.0.0.1'::inet"),
	into[pgtype.Text]("7"),
}

// These types implement pgx's interfaces instead of [sql.Scanner].
type (
	pgxBytes  []byte
	pgxText   struct{ scanned pgtype.Text }
	pgxNumber struct{ scanned pgtype.Int8 }
)

func (p *pgxBytes) ScanBytes(value []byte) error {
	*p = append(*p, bytes.ToUpper(value)...)
	return nil
}

func (p *pgxText) ScanText(value pgtype.Text) error {
	p.scanned = value
	return nil
}

func (p *pgxNumber) ScanInt64(value pgtype.Int8) error {
	p.scanned = value
	return nil
}

// scan reads the expression twice in each of two rows, between ordinary columns. It returns the
// values, and the text of the error that stopped it.
func (c scanCase) scan(ctx context.Context, t *testing.T, db querier) (values []any, errorText string) {
	t.Helper()
	rows, err := db.QueryContext(ctx, "select n, "+c.expression+" as a, 'raw', "+c.expression+" as b, n from generate_series(1, 2) n")
	require.NoError(t, err)
	defer func() { require.NoError(t, rows.Close()) }()

	for rows.Next() {
		var (
			first, last int
			raw         sql.RawBytes
		)
		a, b := reflect.New(c.into), reflect.New(c.into)
		if err := rows.Scan(&first, a.Interface(), &raw, b.Interface(), &last); err != nil {
			return values, err.Error()
		}
		values = append(values, first, a.Elem().Interface(), string(raw), b.Elem().Interface(), last)
	}
	require.NoError(t, rows.Err())
	return values, ""
}

type querier interface {
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// everywhere calls check with each replacement for the pool, outside a handler and inside one.
func everywhere(t *testing.T, b sqltest.Backend, check func(ctx context.Context, place string, db querier)) {
	t.Helper()
	checkDB := func(ctx context.Context, place string) {
		check(ctx, "DB "+place, b.DB())

		tx, err := b.DB().BeginTx(ctx, nil)
		require.NoError(t, err)
		defer func() { require.NoError(t, tx.Rollback()) }()
		check(ctx, "BeginTx "+place, tx)
	}

	checkDB(t.Context(), "outside a handler")
	require.NoError(t, deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
		checkDB(ctx, "in a handler")
		check(ctx, "the handler's Tx", tx)
		return b.Write(ctx, tx, "label")
	}))

	// A failed scan doesn't affect the transaction, just as on a pool.
	requireEffects(t, b, map[string]int{"label": 1})
}

func TestScanMatchesThePool(t *testing.T) {
	t.Parallel()
	openSimple := func(t *testing.T, config *pgxpool.Config) *sql.DB {
		t.Helper()
		config.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
		return openPGX(t, config)
	}

	for name, open := range map[string]opener{"PGX": openPGX, "SimpleProtocol": openSimple, "FromPool": openFromPool, "Wrapped": openWithConn} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := open.store(t, pgtest.Config(t, 2))

			everywhere(t, b, func(ctx context.Context, place string, db querier) {
				for _, c := range scansThatWork {
					want, poolError := c.scan(ctx, t, b.Pool)
					require.Empty(t, poolError, "%v on the pool", c)

					got, gotError := c.scan(ctx, t, db)
					require.Empty(t, gotError, "%v on %s", c, place)
					require.Equal(t, want, got, "%v on %s", c, place)
				}

				for _, c := range scansThatFail {
					_, poolError := c.scan(ctx, t, b.Pool)
					require.NotEmpty(t, poolError, "%v on the pool", c)

					_, gotError := c.scan(ctx, t, db)
					require.Equal(t, poolError, gotError, "%v on %s", c, place)
				}
			})
		})
	}
}

// openWithTypes creates an enum and a composite type, and registers them on every connection.
func openWithTypes(t *testing.T) (b sqltest.Backend, schema string) {
	t.Helper()
	schema = pgtest.Schema(t)
	_, err := pgtest.Pool(t, 1).Exec(t.Context(), "create type "+schema+".size as enum ('s', 'm', 'l');"+
		"create type "+schema+".parcel as (city text, boxes int4)")
	require.NoError(t, err)

	register := func(ctx context.Context, conn *pgx.Conn) error {
		types, err := conn.LoadTypes(ctx, []string{schema + "._size", schema + ".parcel"})
		conn.TypeMap().RegisterTypes(types)
		return err
	}
	open := opener(func(_ *testing.T, config *pgxpool.Config) *sql.DB {
		return stdlib.OpenDB(*config.ConnConfig, stdlib.OptionAfterConnect(register))
	})
	return open.store(t, pgtest.Config(t, 2)), schema
}

func TestScanUsesRegisteredTypes(t *testing.T) {
	t.Parallel()
	b, schema := openWithTypes(t)
	type parcel struct {
		City  string
		Boxes int
	}

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var whole, byField parcel
		row := db.QueryRowContext(ctx, "select p, p from (select row('Lyon', 2)::"+schema+".parcel as p) parcels")

		require.NoError(t, row.Scan(&whole, pgtype.CompositeFields{&byField.City, &byField.Boxes}), place)
		require.Equal(t, parcel{"Lyon", 2}, whole, place)
		require.Equal(t, whole, byField, place)
	})
}

// A handler's goroutines share one connection, and with it the cache in pgx's codec for an enum.
func TestScanInSeveralGoroutines(t *testing.T) {
	t.Parallel()
	b, schema := openWithTypes(t)
	sizes := make([][]string, 8)
	errs := make([]error, len(sizes))

	require.NoError(t, deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
		// Run every query first, so that only the scans overlap.
		rows := make([]*sql.Row, len(sizes))
		for i := range rows {
			rows[i] = b.DB().QueryRowContext(ctx, "select enum_range(null::"+schema+".size)")
		}

		var group sync.WaitGroup
		for i, row := range rows {
			group.Go(func() { errs[i] = row.Scan(&sizes[i]) })
		}
		group.Wait()
		return errors.Join(errs...)
	}))

	require.Equal(t, slices.Repeat([][]string{{"s", "m", "l"}}, len(sizes)), sizes)
}

// failingScanner is a slice, like the destinations that pgx would scan itself.
type failingScanner []int

var errScanner = errors.New("not a label")

func (f *failingScanner) Scan(any) error {
	*f = append(*f, 1)
	return errScanner
}

func TestScanCallsAFailingScannerOnce(t *testing.T) {
	t.Parallel()
	b := opener(openPGX).store(t, pgtest.Config(t, 2))

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var calls failingScanner
		require.ErrorIs(t, db.QueryRowContext(ctx, "select array[7, 8]").Scan(&calls), errScanner, place)
		require.Equal(t, failingScanner{1}, calls, place)
	})
}

func TestScanThroughSQLScanner(t *testing.T) {
	t.Parallel()
	b := opener(openPGX).store(t, pgtest.Config(t, 2))
	const query = `select '{"City": "Lyon"}'::jsonb`

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var got address
		err := db.QueryRowContext(ctx, query).Scan(pgtype.NewMap().SQLScanner(&got))

		if isInHandler(ctx) {
			require.ErrorContains(t, err, "scan JSON into a []byte", place)
			return
		}
		require.NoError(t, err, place)
		require.Equal(t, address{City: "Lyon"}, got, place)
	})
}

func TestScanBehindAWrapperThatHidesPgx(t *testing.T) {
	t.Parallel()
	open := opener(func(_ *testing.T, config *pgxpool.Config) *sql.DB {
		unchanged := func(_ context.Context, statement string) (string, error) { return statement, nil }
		return sql.OpenDB(rewritetest.Intercept(stdlib.GetConnector(*config.ConnConfig), unchanged))
	})
	b := open.store(t, pgtest.Config(t, 2))
	const query = `select array['fragile'], int4range(1, 5), '{"City": "Lyon"}'::jsonb`

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var (
			tags  []string
			boxes pgtype.Range[pgtype.Int4]
			to    address
		)
		err := db.QueryRowContext(ctx, query).Scan(&tags, &boxes, &to)

		// Follow the error's advice.
		if isInHandler(ctx) {
			require.ErrorContains(t, err, "pgtype.Map.SQLScanner", place)
			var document []byte
			types := pgtype.NewMap()
			require.NoError(t, db.QueryRowContext(ctx, query).Scan(types.SQLScanner(&tags), types.SQLScanner(&boxes), &document), place)
			err = json.Unmarshal(document, &to)
		}

		require.NoError(t, err, place)
		require.Equal(t, []string{"fragile"}, tags, place)
		require.EqualValues(t, 5, boxes.Upper.Int32, place)
		require.Equal(t, address{City: "Lyon"}, to, place)
	})
}

func isInHandler(ctx context.Context) bool {
	_, ok := idempotency.KeyFromContext(ctx)
	return ok
}

type panickingJSON struct{}

func (*panickingJSON) UnmarshalJSON([]byte) error {
	panic("out of paper")
}

// If the panic cost the event its connection, the middleware would take it for a database outage.
func TestScanThatPanicsKeepsTheConnection(t *testing.T) {
	t.Parallel()
	b := opener(openPGX).store(t, pgtest.Config(t, 2))

	require.NoError(t, deliver(t, b, func(ctx context.Context, tx *sql.Tx) error {
		err := b.DB().QueryRowContext(ctx, "select '{}'::jsonb").Scan(new(panickingJSON))
		require.ErrorContains(t, err, "panicked: out of paper")
		return b.Write(ctx, tx, "label")
	}))

	requireEffects(t, b, map[string]int{"label": 1})
}
