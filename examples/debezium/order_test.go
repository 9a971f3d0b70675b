package main

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

const placeholder = "__debezium_unavailable_value"

type records = []debeziumtest.Record

func TestPartitionsMayArriveInAnyOrder(t *testing.T) {
	t.Parallel()
	// The higher a server's number is, the later Debezium has read from it.
	onMySQL := func(op string, server, file, pos, id int) debeziumtest.Record {
		return newRecord(op, fmt.Sprintf(`"connector":"mysql","server_id":%d,"file":"bin.log.%d","pos":%d`, server, file, pos), server, id, "Ada")
	}
	incremental := func(readAt, id int) debeziumtest.Record {
		return newRecord("r", `"connector":"postgresql","lsn":null`, readAt, id, "Ada")
	}
	for name, test := range map[string]struct {
		a, b records
		want string
	}{
		"large value": {records{at(1, "c", 1, "Ada"), at(2, "u", 1, placeholder)}, nil, "1=Ada"},
		"large value with a new primary key": {
			records{at(1, "c", 1, "Ada"), moved(at(2, "d", 1, ""), "newkey"), at(3, "c", 1, "Bo")},
			records{moved(at(2, "c", 2, placeholder), "oldkey"), at(4, "u", 2, placeholder)},
			"1=Bo 2=Ada",
		},
		"truncate": {
			records{at(1, "r", 1, "Ada"), at(5, "t", 0, ""), at(6, "c", 4, "Di")},
			records{at(2, "c", 2, "Bo"), at(3, "c", 3, "Bo"), at(4, "u", 3, placeholder), at(7, "c", 2, "Cy")},
			"2=Cy 4=Di",
		},
		"two truncates":                       {records{at(1, "t", 0, ""), at(2, "c", 1, "Ada")}, records{at(3, "t", 0, ""), at(4, "c", 2, "Bo")}, "2=Bo"},
		"truncate in an incremental snapshot": {records{at(5, "t", 0, "")}, records{incremental(99, 1), incremental(101, 2)}, "2=Ada"},
		"truncate on MySQL, with a failover": {
			records{onMySQL("t", 1, 10, 50, 0)},
			records{onMySQL("c", 1, 9, 90, 1), onMySQL("c", 1, 10, 40, 2), onMySQL("c", 1, 10, 60, 3), onMySQL("c", 1, 11, 4, 4), onMySQL("c", 2, 1, 4, 5)},
			"3=Ada 4=Ada 5=Ada",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			tx := begin(t, newCopy(t))
			// Each step is a savepoint. A change that fails blocks its partition, so the other one must be able to go on.
			var explore func(tx pgx.Tx, a, b records)
			explore = func(tx pgx.Tx, a, b records) {
				if len(a)+len(b) == 0 {
					require.Equal(t, test.want, text(t, tx.QueryRow(t.Context(), allSeats)))
					return
				}
				var errs []error
				for range 2 {
					if a, b = b, a; len(a) == 0 {
						continue
					}
					step, err := tx.Begin(t.Context())
					require.NoError(t, err)
					if err = copySeat(t.Context(), step, a[0].Message()); err == nil {
						explore(step, a[1:], b)
					}
					errs = append(errs, err)
					require.NoError(t, step.Rollback(t.Context()))
				}
				require.True(t, slices.Contains(errs, nil), "no partition can go on: %v", errs)
			}
			explore(tx, test.a, test.b)
		})
	}
}

func TestTruncateAndAnOlderChangeRunAtOnce(t *testing.T) {
	t.Parallel()
	insert, truncate := at(1, "c", 1, "Ada"), at(2, "t", 0, "")
	for _, pair := range []records{{insert, truncate}, {truncate, insert}} {
		pool := newCopy(t)
		first, second := begin(t, pool), begin(t, pool)
		require.NoError(t, copySeat(t.Context(), first, pair[0].Message()))

		done := make(chan error, 1)
		go func() { done <- copySeat(t.Context(), second, pair[1].Message()) }()
		await.True(t, func() bool {
			return len(done) > 0 || text(t, pool.QueryRow(t.Context(), "select count(*)::text from pg_locks where relation = 'seat_copy'::regclass and not granted")) != "0"
		})
		require.NoError(t, first.Commit(t.Context()))
		require.NoError(t, await.Receive(t, done))
		require.NoError(t, second.Commit(t.Context()))

		require.Empty(t, text(t, pool.QueryRow(t.Context(), allSeats)))
	}
}

func TestUnknownLargeValueFails(t *testing.T) {
	t.Parallel()
	tx := begin(t, newCopy(t))

	for _, op := range []string{"c", "u"} {
		require.ErrorContains(t, copySeat(t.Context(), tx, at(1, op, 7, placeholder).Message()), "the guest of seat 7 is unknown")
	}
}

func TestUniqueValueMovesBehindAFailedChange(t *testing.T) {
	t.Parallel()
	pool, topic := newCopy(t), "seats-"+rand.Text()
	_, err := pool.Exec(t.Context(), "alter table seat_copy add unique (guest), add constraint broken check (id <> 1)")
	require.NoError(t, err)
	isConsumed := replay(t, topic, records{
		at(1, "c", 1, "Ada"), at(2, "d", 1, ""), at(3, "c", 2, "Ada"), moved(at(4, "d", 2, ""), "newkey"), moved(at(4, "c", 3, placeholder), "oldkey"),
	})
	subscriber, err := subscribe(brokers(t), topic, nil)
	require.NoError(t, err)
	router, err := newRouter(t.Context(), pool, topic, subscriber, watermill.NopLogger{})
	require.NoError(t, err)
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(t.Context()) }()
	t.Cleanup(func() { require.NoError(t, <-stopped) })
	await.True(t, isConsumed, "some records are not acked")
	require.Empty(t, text(t, pool.QueryRow(t.Context(), allSeats)), "a change has overtaken the failed one")

	_, err = pool.Exec(t.Context(), "alter table seat_copy drop constraint broken")
	require.NoError(t, err)

	await.Value(t, "3=Ada", func() string { return text(t, pool.QueryRow(t.Context(), allSeats)) })
	require.Equal(t, "5", text(t, pool.QueryRow(t.Context(), "select sum(n)::text from seat_changes")))
}

// at returns a change on PostgreSQL. Debezium has read them all at the time 100.
func at(lsn int, op string, id int, guest string) debeziumtest.Record {
	return newRecord(op, fmt.Sprint(`"connector":"postgresql","lsn":`, lsn), 100, id, guest)
}

func newRecord(op, source string, readAt, id int, guest string) (r debeziumtest.Record) {
	var row string
	if op != "t" {
		r.Key, row = fmt.Appendf(nil, `{"id":%d}`, id), fmt.Sprintf(`"after":{"id":%d,"guest":%q},`, id, guest)
	}
	if op == "d" {
		row = strings.Replace(row, "after", "before", 1)
	}
	r.Value = fmt.Appendf(nil, `{%s"op":%q,"ts_ms":%d,"source":{"name":"cinema",%s}}`, row, op, readAt, source)
	return r
}

// moved marks one half of the change of a primary key.
func moved(r debeziumtest.Record, header string) debeziumtest.Record {
	r.Headers = map[string]string{"__debezium." + header: "{}"}
	return r
}

// newCopy returns a pool with the example's tables.
func newCopy(t *testing.T) *pgxpool.Pool {
	t.Helper()
	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	_, err := pool.Exec(t.Context(), tables)
	require.NoError(t, err)
	return pool
}

func begin(t *testing.T, pool *pgxpool.Pool) pgx.Tx {
	t.Helper()
	tx, err := pool.Begin(t.Context())
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback(t.Context()) })
	return tx
}

const allSeats = "select coalesce(string_agg(id || '=' || guest, ' ' order by id), '') from seat_copy"

func text(t *testing.T, row pgx.Row) (value string) {
	t.Helper()
	require.NoError(t, row.Scan(&value))
	return value
}
