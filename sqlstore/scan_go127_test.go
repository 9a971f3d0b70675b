//go:build go1.27

package sqlstore_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"net/netip"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"
	"uuid"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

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
}

// pgxText and pgxNumber implement pgx's interfaces instead of [sql.Scanner].
type (
	pgxText   struct{ scanned pgtype.Text }
	pgxNumber struct{ scanned pgtype.Int8 }
)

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
					want, poolError := c.scan(t.Context(), t, b.Pool)
					require.Empty(t, poolError, "%v on the pool", c)

					got, gotError := c.scan(ctx, t, db)
					require.Empty(t, gotError, "%v on %s", c, place)
					require.Equal(t, want, got, "%v on %s", c, place)
				}

				for _, c := range scansThatFail {
					_, poolError := c.scan(t.Context(), t, b.Pool)
					require.NotEmpty(t, poolError, "%v on the pool", c)

					_, gotError := c.scan(ctx, t, db)
					require.Equal(t, poolError, gotError, "%v on %s", c, place)
				}
			})
		})
	}
}

func TestScanUsesRegisteredTypes(t *testing.T) {
	t.Parallel()
	open := opener(func(_ *testing.T, config *pgxpool.Config) *sql.DB {
		return stdlib.OpenDB(*config.ConnConfig, stdlib.OptionAfterConnect(func(ctx context.Context, conn *pgx.Conn) error {
			rowType, err := conn.LoadType(ctx, "pg_timezone_abbrevs")
			if err != nil {
				return err
			}
			conn.TypeMap().RegisterType(rowType)
			return nil
		}))
	})
	b := open.store(t, pgtest.Config(t, 2))

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var zone struct {
			Name   string
			Offset time.Duration
			IsDST  bool
		}
		require.NoError(t, db.QueryRowContext(ctx, "select row('CET', '1 hour', false)::pg_timezone_abbrevs").Scan(&zone), place)
		require.Equal(t, "CET", zone.Name, place)
		require.Equal(t, time.Hour, zone.Offset, place)
	})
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

// Since pgx 5.14, the pool accepts any destination in an SQLScanner, and not only registered types.
func TestScanThroughSQLScannerOutsideAHandler(t *testing.T) {
	t.Parallel()
	b := opener(openPGX).store(t, pgtest.Config(t, 2))
	const query = `select '{"City": "Lyon"}'::jsonb`

	var want, got address
	wantErr := b.Pool.QueryRowContext(t.Context(), query).Scan(pgtype.NewMap().SQLScanner(&want))
	gotErr := b.DB().QueryRowContext(t.Context(), query).Scan(pgtype.NewMap().SQLScanner(&got))

	require.Equal(t, wantErr, gotErr)
	require.Equal(t, want, got)
}

func TestScanBehindAWrapperThatHidesPgx(t *testing.T) {
	t.Parallel()
	open := opener(func(_ *testing.T, config *pgxpool.Config) *sql.DB {
		unchanged := func(_ context.Context, statement string) (string, error) { return statement, nil }
		return sql.OpenDB(rewritetest.Intercept(stdlib.GetConnector(*config.ConnConfig), unchanged))
	})
	b := open.store(t, pgtest.Config(t, 2))
	const query = "select array['fragile']"

	everywhere(t, b, func(ctx context.Context, place string, db querier) {
		var tags []string
		err := db.QueryRowContext(ctx, query).Scan(&tags)
		if !strings.HasSuffix(place, "outside a handler") {
			require.ErrorContains(t, err, "pgtype.Map.SQLScanner", place)
			err = db.QueryRowContext(ctx, query).Scan(pgtype.NewMap().SQLScanner(&tags))
		}

		require.NoError(t, err, place)
		require.Equal(t, []string{"fragile"}, tags, place)
	})
}

// A handler's goroutines share one connection, and with it pgx's type map.
func TestScanBesideOtherStatements(t *testing.T) {
	t.Parallel()
	b := opener(openPGX).store(t, pgtest.Config(t, 2))
	numbers := make([][]int32, 8)
	errs := make([]error, len(numbers))

	require.NoError(t, deliver(t, b, func(ctx context.Context, _ *sql.Tx) error {
		var group sync.WaitGroup
		for i := range numbers {
			group.Go(func() {
				errs[i] = b.DB().QueryRowContext(ctx, "select array[$1::int4]", i).Scan(&numbers[i])
			})
		}
		group.Wait()
		return errors.Join(errs...)
	}))

	require.Equal(t, [][]int32{{0}, {1}, {2}, {3}, {4}, {5}, {6}, {7}}, numbers)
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
		rows, err := b.DB().QueryContext(ctx, "select '{}'::jsonb")
		require.NoError(t, err)
		require.True(t, rows.Next())
		require.PanicsWithValue(t, "out of paper", func() { _ = rows.Scan(new(panickingJSON)) })
		return b.Write(ctx, tx, "label")
	}))

	requireEffects(t, b, map[string]int{"label": 1})
}
