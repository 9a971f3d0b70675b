package postgres_test

import (
	"context"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// watchedCodec is one connection's codec for numeric. It counts the calls that overlap.
type watchedCodec struct {
	pgtype.NumericCodec

	callers  atomic.Int32
	overlaps *atomic.Int32
}

func (c *watchedCodec) watch() {
	defer c.callers.Add(-1)
	if c.callers.Add(1) > 1 {
		c.overlaps.Add(1)
	}
	for range 10 {
		runtime.Gosched()
	}
}

func (c *watchedCodec) PlanEncode(m *pgtype.Map, oid uint32, format int16, value any) pgtype.EncodePlan {
	if plan := c.NumericCodec.PlanEncode(m, oid, format, value); plan != nil {
		return watchedPlan{codec: c, encode: plan}
	}
	return nil
}

func (c *watchedCodec) PlanScan(m *pgtype.Map, oid uint32, format int16, target any) pgtype.ScanPlan {
	c.watch()
	plan := c.NumericCodec.PlanScan(m, oid, format, target)
	if _, isOwnPlan := target.(*pgtype.Float8); isOwnPlan {
		return watchedPlan{codec: c, scan: plan}
	}
	return plan
}

func (c *watchedCodec) DecodeValue(m *pgtype.Map, oid uint32, format int16, src []byte) (any, error) {
	c.watch()
	return c.NumericCodec.DecodeValue(m, oid, format, src)
}

func (c *watchedCodec) DecodeDatabaseSQLValue(m *pgtype.Map, oid uint32, format int16, src []byte) (driver.Value, error) {
	c.watch()
	return c.NumericCodec.DecodeDatabaseSQLValue(m, oid, format, src)
}

type watchedPlan struct {
	codec  *watchedCodec
	encode pgtype.EncodePlan
	scan   pgtype.ScanPlan
}

func (p watchedPlan) Encode(value any, buf []byte) ([]byte, error) {
	p.codec.watch()
	return p.encode.Encode(value, buf)
}

func (p watchedPlan) Scan(src []byte, target any) error {
	p.codec.watch()
	return p.scan.Scan(src, target)
}

// scanner passes each value to its function, whichever way pgx delivers it.
type scanner func(value any) error

func (s scanner) Scan(value any) error { return s(value) }

type numericScanner struct{ scan scanner }

func (s numericScanner) ScanNumeric(n pgtype.Numeric) error { return s.scan(n) }

// sizes is an array whose elements are all scanned by one function.
type sizes struct{ scan scanner }

func (sizes) SetDimensions([]pgtype.ArrayDimension) error { return nil }
func (s sizes) ScanIndex(int) any                         { return s.scan }
func (s sizes) ScanIndexType() any                        { return s.scan }

// colors is known to pgx only through RegisterDefaultPgType.
type colors []string

// typedBackend has the registered types size and box, and the unregistered type color.
type typedBackend struct {
	backend

	types    string
	overlaps *atomic.Int32
}

func openTyped(t *testing.T) typedBackend {
	t.Helper()
	b := typedBackend{types: pgtest.Schema(t), overlaps: new(atomic.Int32)}
	_, err := pgtest.Open(t, pgtest.Config(t, 1)).Exec(t.Context(), b.sql(`
		create type {t}.size as enum ('s', 'm');
		create type {t}.color as enum ('red');
		create type {t}.box as (size {t}.size, weight numeric);
		create table {t}.price (amount numeric)`))
	require.NoError(t, err)

	config := pgtest.Config(t, 2)
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
		types := conn.TypeMap()
		types.RegisterType(&pgtype.Type{Name: "numeric", OID: pgtype.NumericOID, Codec: &watchedCodec{overlaps: b.overlaps}})
		types.RegisterDefaultPgType(&colors{}, "_text")
		for _, name := range []string{"size", "_size", "box", "_box"} {
			loaded, err := conn.LoadType(ctx, b.types+"."+name)
			if err != nil {
				return err
			}
			types.RegisterType(loaded)
		}
		return nil
	}
	b.backend = open(t, config)
	return b
}

func (b typedBackend) sql(text string) string {
	return strings.ReplaceAll(text, "{t}", b.types)
}

func TestGoroutinesNeverShareATypeMap(t *testing.T) {
	t.Parallel()
	b := openTyped(t)
	const rowCount = 50
	numbers := fmt.Sprintf("select $1::numeric from generate_series(1, %d)", rowCount)
	each := func(rows pgx.Rows, dest any) error {
		_, err := pgx.ForEachRow(rows, []any{dest}, func() error { return nil })
		return err
	}
	scan := func(query string, dest any) func(context.Context, postgres.Pool) error {
		return func(ctx context.Context, db postgres.Pool) error {
			rows, _ := db.Query(ctx, b.sql("select "+query+" from ("+numbers+") as t (n)"), 1.5)
			return each(rows, dest)
		}
	}
	ignore := scanner(func(any) error { return nil })
	jobs := []func(context.Context, postgres.Pool) error{
		scan("n", ignore),
		scan("n", new(pgtype.Float8)),
		scan("n", new(any)),
		scan("'1 day'::interval", ignore),
		scan("array['s', 'm']::{t}.size[]", new([]string)),
		scan("array[('m', n)::{t}.box]", new(any)),
		scan("array[row('s'::{t}.size, row(n))]", new(any)),
		func(ctx context.Context, db postgres.Pool) error {
			batch := &pgx.Batch{}
			for range 5 {
				batch.Queue(numbers, 1.5).Query(func(rows pgx.Rows) error { return each(rows, ignore) })
			}
			return db.SendBatch(ctx, batch).Close()
		},
		func(ctx context.Context, db postgres.Pool) error {
			rows, _ := db.Query(ctx, numbers, 1.5)
			defer rows.Close()

			_, err := db.CopyFrom(ctx, pgx.Identifier{b.types, "price"}, []string{"amount"}, rows)
			return err
		},
	}

	err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		errs := make([]error, len(jobs))
		var group sync.WaitGroup
		for i, job := range jobs {
			group.Go(func() { errs[i] = job(ctx, b.DB()) })
		}
		group.Wait()

		size, _ := tx.Conn().TypeMap().TypeForName(b.types + ".size")
		require.Equal(t, &pgtype.EnumCodec{}, size.Codec, "a scan wrote to the connection's cache")
		return errors.Join(errs...)
	})

	require.NoError(t, err)
	require.Zero(t, b.overlaps.Load())
	var copied int
	require.NoError(t, b.pool.QueryRow(t.Context(), b.sql("select count(*) from {t}.price")).Scan(&copied))
	require.Equal(t, rowCount, copied)
}

func TestScannerRunsItsOwnQuery(t *testing.T) {
	t.Parallel()
	b := openTyped(t)
	want := map[string]int{}

	err := b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		// The query runs on another goroutine, so not even a reentrant lock would let it through.
		query := scanner(func(any) error {
			done := make(chan error)
			go func() {
				done <- errors.Join(tx.QueryRow(ctx, "select $1::numeric", 1.5).Scan(new(any)), b.write(ctx, tx, "scanned"))
			}()
			return <-done
		})

		for text, dest := range map[string]any{
			"1.5":                     query,
			"2.5":                     numericScanner{query},
			"'{}'::jsonb":             query,
			"'s'::{t}.size":           query,
			"'red'::{t}.color":        query,
			"array['s'::{t}.size]":    sizes{query},
			"('s', 1.5)::{t}.box":     pgtype.CompositeFields{nil, query},
			"row(1.5, 's'::{t}.size)": pgtype.CompositeFields{query, nil},
		} {
			want["scanned"]++
			require.NoError(t, b.DB().QueryRow(ctx, b.sql("select "+text)).Scan(dest), text)
		}
		return nil
	})

	require.NoError(t, err)
	b.requireEffects(t, want)
}

func TestBufferedRowsDecodeLikeThePool(t *testing.T) {
	t.Parallel()
	b := openTyped(t)
	type box struct {
		Size   string
		Weight float64
	}
	query := b.sql(`select 'm'::{t}.size, array[('s', 1.5)::{t}.box], row('m'::{t}.size, 2.5), array['red'::{t}.color],
		numrange(1, 2), array[1.5], ''::bytea, null::bytea, '{"a": 1}'::jsonb`)
	read := func(ctx context.Context, db postgres.Pool) []any {
		dests := []any{
			new(string), new([]box), new(box), new(*colors),
			new(pgtype.Range[float64]), new([]float64), new([]byte), new([]byte), new(json.RawMessage),
		}
		rows, _ := db.Query(ctx, query)
		values, err := pgx.CollectOneRow(rows, func(row pgx.CollectableRow) ([]any, error) {
			require.NoError(t, row.Scan(dests...))
			return row.Values()
		})
		require.NoError(t, err)
		return append(dests, values...)
	}
	want := read(t.Context(), b.pool)

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		// Only the record's value shows that it needs a registered type.
		var record any
		require.NoError(t, tx.QueryRow(ctx, b.sql("select row('m'::{t}.size)")).Scan(&record))
		require.Equal(t, []any{"m"}, record)

		require.Equal(t, want, read(ctx, b.DB()))
		require.Equal(t, want, read(ctx, b.DB()), "with the first result's map")
		return nil
	}))
}

func TestTypeThatIsRegisteredBetweenQueries(t *testing.T) {
	t.Parallel()
	b := openTyped(t)

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		for _, zone := range []*time.Location{time.UTC, time.FixedZone("east", 3600)} {
			codec := &pgtype.TimestamptzCodec{ScanLocation: zone}
			tx.Conn().TypeMap().RegisterType(&pgtype.Type{Name: "timestamptz", OID: pgtype.TimestamptzOID, Codec: codec})

			var now time.Time
			require.NoError(t, tx.QueryRow(ctx, "select now()").Scan(&now))
			require.Equal(t, zone, now.Location())
		}
		return nil
	}))
}

// The pool's next user of a connection knows nothing of rows that outlive their handler.
func TestOpenRowsKeepASharedCodecToThemselves(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		query        string
		isConnReused bool
	}{
		"SharedCodec": {"select 1.5::numeric", false},
		"OwnCodec":    {"select 1.5::float8", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := openTyped(t)
			var late pgx.Rows

			require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) (err error) {
				// None of these results stays open.
				batch := &pgx.Batch{}
				for range 3 {
					batch.Queue("select 1.5")
				}
				results := tx.SendBatch(ctx, batch)
				_, err = results.Exec()
				_, _ = results.Query() //nolint:sqlclosecheck // Closing the batch closes them.
				require.NoError(t, errors.Join(err, results.Close(), tx.QueryRow(ctx, "select 1.5").Scan(new(any))))

				late, err = tx.Query(ctx, c.query) //nolint:sqlclosecheck // They're collected below.
				return err
			}))

			require.Equal(t, c.isConnReused, !late.Conn().IsClosed())
			number, err := pgx.CollectOneRow(late, pgx.RowTo[float64])
			require.NoError(t, err)
			require.InDelta(t, 1.5, number, 0)
		})
	}
}

func TestEmptyResultKnowsItsColumnsTypes(t *testing.T) {
	t.Parallel()
	b := openTyped(t)

	require.NoError(t, b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
		rows, err := tx.Query(ctx, "select 1.5::numeric where false")
		require.NoError(t, err)
		defer rows.Close()

		columnType, _ := rows.TypeMap().TypeForOID(rows.FieldDescriptions()[0].DataTypeOID)
		require.NotEqual(t, pgtype.NumericCodec{}, columnType.Codec, "the connection has a codec of its own")
		return rows.Err()
	}))
}
