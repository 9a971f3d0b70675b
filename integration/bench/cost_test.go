package bench

import (
	"context"
	"database/sql"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

type handleFunc = func(ctx context.Context, eventID string) error

// What does a new event cost, beside a table of one's own and a transaction without any claim? All
// three use the same driver, and run behind a router without a broker. On MariaDB, they all use
// interpolateParams=true.
func BenchmarkCost(b *testing.B) {
	for _, c := range []struct {
		conns, events int
		latency       time.Duration
	}{{1, 300, 0}, {8, 800, 0}, {1, 40, time.Millisecond}} {
		run := func(store string, fn func(b *testing.B)) {
			b.Run(fmt.Sprintf("store=%s/conns=%d/latency=%v", store, c.conns, c.latency), fn)
		}
		run("postgres", func(b *testing.B) {
			b.Helper()
			db := setup(b, c.conns, c.latency)
			compareCost(b, c.conns, c.events, db.store, db.joined, db.ownTable, db.plain)
		})
		run("sqlstore", func(b *testing.B) {
			b.Helper()
			db := setup(b, c.conns, c.latency)
			pool := stdlib.OpenDB(*db.pool.Config().ConnConfig)
			pool.SetMaxIdleConns(c.conns + 1)
			b.Cleanup(func() { require.NoError(b, pool.Close()) })
			store, err := sqlstore.New(b.Context(), pool, sqlstore.PostgreSQL(), sqlstore.WithSchema(db.schema))
			require.NoError(b, err)
			compareCost(b, c.conns, c.events, store, execute(store.DB(), db.write), transact(pool, db.claim, db.write), transact(pool, db.write))
		})
		run("mysql", func(b *testing.B) {
			b.Helper()
			const write, claim = "insert into label values (?)", "insert ignore into processed (subscriber_id, message_id) values ('shipping', ?)"
			pool, store := setupMySQL(b, c.conns, c.latency, "create table label (order_id varchar(255) primary key); create table processed "+ownColumns)
			compareCost(b, c.conns, c.events, store, execute(store.DB(), write), transact(pool, claim, write), transact(pool, write))
		})
	}
}

// compareCost reports the round trips of an event beside the times.
func compareCost(b *testing.B, conns, events int, store idempotency.Store, joined, ownTable, plain handleFunc) {
	b.Helper()
	contend := func(name string, store idempotency.Store, handle handleFunc) contender {
		messages := make(feed)
		route(b, store, "orders", messages, func(msg *message.Message) error { return handle(msg.Context(), msg.UUID) })
		c := process(b, name, conns, random(messages.send))
		return contender{name, func(events int) time.Duration {
			before := roundTrips.Load()
			took := c.take(events)
			b.ReportMetric(float64(roundTrips.Load()-before)/float64(events), name+"-trips")
			return took
		}}
	}
	compare(b, events, contend("library", store, joined), contend("own-table", nil, ownTable), contend("plain", nil, plain))
}

func execute(db *sql.DB, statement string) handleFunc {
	return func(ctx context.Context, eventID string) error {
		_, err := db.ExecContext(ctx, statement, eventID)
		return err
	}
}

func transact(db *sql.DB, statements ...string) handleFunc {
	return func(ctx context.Context, eventID string) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()
		for _, statement := range statements {
			if _, err := tx.ExecContext(ctx, statement, eventID); err != nil {
				return err
			}
		}
		return tx.Commit()
	}
}
