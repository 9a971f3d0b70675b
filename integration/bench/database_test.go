package bench

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// What does a new event cost, beside a transaction without a claim, a claim by hand, and what the server can do at best?
func BenchmarkNew(b *testing.B) {
	for _, conns := range []int{1, 8} {
		b.Run(fmt.Sprintf("conns=%d", conns), func(b *testing.B) {
			one, two, three := setup(b, conns, 0), setup(b, conns, 0), setup(b, conns, 0)
			compare(b, 200*conns,
				process(b, "middleware", conns, one.middleware(b)),
				process(b, "plain", conns, two.plain),
				process(b, "by-hand", conns, three.byHand),
				setup(b, conns, 0).pgbench(b, conns))
		})
	}
}

// Does it matter how far away the database is?
func BenchmarkDistance(b *testing.B) {
	one, two, three := setup(b, 1, time.Millisecond), setup(b, 1, time.Millisecond), setup(b, 1, time.Millisecond)
	compare(b, 100,
		process(b, "middleware", 1, one.middleware(b)),
		process(b, "plain", 1, two.plain),
		process(b, "by-hand", 1, three.byHand))
}

// What does package sqlstore cost?
func BenchmarkSQLStore(b *testing.B) {
	const conns = 8
	one, two := setup(b, conns, 0), setup(b, conns, 0)
	db := stdlib.OpenDBFromPool(one.pool)
	b.Cleanup(func() { require.NoError(b, db.Close()) })
	store, err := sqlstore.New(b.Context(), db, sqlstore.PostgreSQL(), sqlstore.WithSchema(one.schema))
	require.NoError(b, err)
	compare(b, 200*conns,
		process(b, "sqlstore", conns, deliver(b, store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
			_, err := store.DB().ExecContext(ctx, one.write, eventID)
			return nil, err
		})),
		process(b, "plain", conns, two.plain))
}

// What does an event cost on MySQL or MariaDB, beside a transaction without a claim?
func BenchmarkMySQL(b *testing.B) {
	for _, conns := range []int{1, 8} {
		b.Run(fmt.Sprintf("conns=%d", conns), func(b *testing.B) {
			db, store := setupMySQL(b, conns, "", "create table label (order_id varchar(255) primary key); create table plain like label")
			handle := deliver(b, store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
				_, err := store.DB().ExecContext(ctx, "insert into label values (?)", eventID)
				return nil, err
			})
			compare(b, 200*conns,
				process(b, "plain", conns, func(ctx context.Context, eventID string) error {
					tx, err := db.BeginTx(ctx, nil)
					if err == nil {
						_, err = tx.ExecContext(ctx, "insert into plain values (?)", eventID)
					}
					if err == nil {
						err = tx.Commit()
					}
					return err
				}),
				process(b, "new", conns, handle),
				process(b, "duplicate", conns, func(ctx context.Context, _ string) error { return handle(ctx, "the same") }))
		})
	}
}

// What does the isolation level cost on MySQL? The handler reads a row, calls a service for 5 ms, and creates an order unless it exists.
// The IDs rise, and no two events have the same order.
func BenchmarkMySQLLevels(b *testing.B) {
	const conns, events = 16, 480
	const tables = "create table customer as select 1 as id; create table orders (id integer primary key)"
	// The log line of the guess would break the line of results.
	logtest.Default()
	var report []func()
	placing := func(name, poolLevel string, opts ...sqlstore.Option) contender {
		_, store := setupMySQL(b, conns, poolLevel, tables, opts...)
		var next, runs, deadlocks atomic.Int64
		report = append(report, func() {
			b.ReportMetric(float64(runs.Load()*events)/float64(next.Load()), name+"-runs")
			b.ReportMetric(float64(deadlocks.Load()*events)/float64(next.Load()), name+"-deadlocks")
		})
		handle := deliver(b, store, func(ctx context.Context, id string) ([]*message.Message, error) {
			runs.Add(1)
			err := placeOrder(ctx, store.DB(), id)
			if drivers.IsDeadlock(err) {
				deadlocks.Add(1)
			}
			return nil, err
		})
		return process(b, name, conns, func(ctx context.Context, _ string) error { return handle(ctx, fmt.Sprint(next.Add(1))) })
	}
	compare(b, events,
		placing("named", "", sqlstore.WithIsolation(sql.LevelReadCommitted)),
		placing("pool", "READ-COMMITTED"),
		placing("serializable", "", sqlstore.WithIsolation(sql.LevelSerializable)),
		placing("guessed", ""))
	for _, add := range report {
		add()
	}
}

func placeOrder(ctx context.Context, db *sql.DB, id string) error {
	var n int
	if err := db.QueryRowContext(ctx, "select id from customer").Scan(&n); err != nil {
		return err
	}
	<-time.After(5 * time.Millisecond)
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := tx.QueryRowContext(ctx, "select count(*) from orders where id = "+id).Scan(&n); err != nil || n > 0 {
		return err
	}
	if _, err := tx.ExecContext(ctx, "insert into orders values (?)", id); err != nil {
		return err
	}
	return tx.Commit()
}

// setupMySQL leaves the pool at the server's level if poolLevel is empty.
func setupMySQL(b *testing.B, conns int, poolLevel, tables string, opts ...sqlstore.Option) (*sql.DB, *sqlstore.Store) {
	b.Helper()
	config, err := mysql.ParseDSN(servers.Address(b, servers.MySQL) + "?multiStatements=true&interpolateParams=true")
	require.NoError(b, err)
	open := func() *sql.DB {
		db, err := sql.Open("mysql", config.FormatDSN())
		require.NoError(b, err)
		db.SetMaxOpenConns(conns + 1)
		db.SetMaxIdleConns(conns + 1)
		b.Cleanup(func() { require.NoError(b, db.Close()) })
		return db
	}
	admin := open()
	config.DBName = "bench_" + watermill.NewShortUUID()
	_, err = admin.ExecContext(b.Context(), "create database "+config.DBName)
	require.NoError(b, err)
	b.Cleanup(func() {
		_, err := admin.ExecContext(context.WithoutCancel(b.Context()), "drop database "+config.DBName)
		require.NoError(b, err)
	})
	if poolLevel != "" {
		var variable string
		row := admin.QueryRowContext(b.Context(), "show variables where variable_name in ('transaction_isolation', 'tx_isolation')")
		require.NoError(b, row.Scan(&variable, new(string)))
		config.Params = map[string]string{variable: "'" + poolLevel + "'"}
	}
	db := open()
	_, err = db.ExecContext(b.Context(), tables)
	require.NoError(b, err)
	require.NoError(b, sqlstore.Migrate(b.Context(), db, sqlstore.MySQL()))
	store, err := sqlstore.New(b.Context(), db, sqlstore.MySQL(), opts...)
	require.NoError(b, err)
	return db, store
}

// What does a duplicate in a replay cost, beside a new event?
func BenchmarkDuplicate(b *testing.B) {
	const conns = 8
	one, two := setup(b, conns, 0), setup(b, conns, 0)
	duplicate := one.middleware(b)
	compare(b, 200*conns,
		process(b, "duplicate", conns, func(ctx context.Context, _ string) error { return duplicate(ctx, "the same") }),
		process(b, "new", conns, two.middleware(b)))
}

// What does a message cost that the handler returns?
func BenchmarkProduced(b *testing.B) {
	const conns = 8
	one, two := setup(b, conns, 0), setup(b, conns, 0)
	compare(b, 200*conns,
		process(b, "one-message", conns, deliver(b, one.store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
			_, err := one.store.DB().Exec(ctx, one.write, eventID)
			return []*message.Message{message.NewMessage(eventID, make([]byte, 1<<10))}, err
		})),
		process(b, "none", conns, two.middleware(b)))
}

// Does it get slower with a million claims? Their event IDs are random, which is the worst case for an index.
func BenchmarkMillionClaims(b *testing.B) {
	const conns = 8
	one, two := setup(b, conns, 0), setup(b, conns, 0)
	for _, statement := range []string{
		"insert into %s.idempotency_claim (subscriber_id, event_id, topic, fingerprint) select '" + b.Name() + "', gen_random_uuid(), 'orders', sha256(i::text::bytea) from generate_series(1, 1000000) i",
		"vacuum analyze %s.idempotency_claim",
	} {
		_, err := one.pool.Exec(b.Context(), fmt.Sprintf(statement, one.schema))
		require.NoError(b, err)
	}
	compare(b, 200*conns,
		process(b, "million", conns, random(one.middleware(b))),
		process(b, "empty", conns, random(two.middleware(b))))
}

// pgbench runs the statements of the middleware in as many round trips.
func (db *database) pgbench(b *testing.B, conns int) contender {
	b.Helper()
	pool := stdlib.OpenDBFromPool(db.pool)
	defer func() { require.NoError(b, pool.Close()) }()
	t, err := stores.Open(b.Context(), tables.PostgreSQL{}, func(do func(db *sql.DB) error) error { return do(pool) }, tables.Config{Schema: db.schema}, nil)
	require.NoError(b, err)
	const eventID = "'event-' || :client_id || '-' || :n"
	claim := strings.NewReplacer("$1", "'shipping'", "$2", eventID, "$3", "'orders'", "$4", `'\x`+strings.Repeat("00", 33)+`'`).Replace(t.Claims.Claim)
	file := filepath.Join(b.TempDir(), "pgbench.sql")
	require.NoError(b, os.WriteFile(file, []byte(strings.Join([]string{
		`\set n random(1, 1000000000000)`,
		`\startpipeline`, "begin;", claim + ";", `\endpipeline`,
		strings.Replace(db.write, "$1", eventID, 1) + ";",
		`\startpipeline`, strings.Replace(claims.Check, "$1", "extract(epoch from now())::numeric::text", 1) + ";", "commit;", `\endpipeline`,
	}, "\n")), 0o600))
	return contender{"pgbench", func(events int) time.Duration {
		out, err := exec.CommandContext(b.Context(), "pgbench", "--no-vacuum", "--protocol=prepared", "--file="+file,
			fmt.Sprintf("--client=%d", conns), "--transactions=100", pgtest.URL(b)).CombinedOutput()
		require.NoError(b, err, "%s", out)
		var perSecond float64
		_, tps, _ := strings.Cut(string(out), "tps = ") // without the time to connect
		_, err = fmt.Sscan(tps, &perSecond)
		require.NoError(b, err, "%s", out)
		return time.Duration(float64(events) / perSecond * float64(time.Second))
	}}
}
