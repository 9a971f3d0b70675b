package postgresql_test

import (
	"database/sql"
	"fmt"
	"testing"
	"time"

	wsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/wiringtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestSharedGroupsOfWatermillSQL(t *testing.T) {
	t.Parallel()
	pool := pgtest.Open(t, configInSchema(t, pgtest.Schema(t), 4))

	wiringtest.RunShared(t, "ConsumerGroup", func(t *testing.T, _, group string) message.Subscriber {
		t.Helper()
		return subscriber4(t, wsql4.BeginnerFromPgx(pool), group)
	})
}

func TestQueuesOfWatermillSQL(t *testing.T) {
	t.Parallel()
	schema := pgtest.Schema(t)
	pool := pgtest.Open(t, configInSchema(t, schema, 4))
	store := killtest.Must(postgres.Open(t.Context(), pool))
	start := func(where func(wsql4.GenerateWhereClauseParams) (string, []any)) error {
		subscriber := killtest.Must(wsql4.NewSubscriber(wsql4.BeginnerFromPgx(pool), wsql4.SubscriberConfig{
			SchemaAdapter:  wsql4.PostgreSQLQueueSchema{GenerateWhereClause: where},
			OffsetsAdapter: wsql4.PostgreSQLQueueOffsetsAdapter{}, InitializeSchema: true,
		}, nil))
		t.Cleanup(func() { _ = subscriber.Close() })
		return wiringtest.New(t, store).Add("ship", "orders", subscriber).Add("bill", "orders", subscriber).Start(t)
	}

	wiringtest.RequireRefusal(t, start(nil), "as a queue")
	require.NoError(t, start(func(wsql4.GenerateWhereClauseParams) (string, []any) { return "true", nil }))
}

// Two routers fill all of a pool of three but one connection, which has to be enough.
func TestSubscribersMustLeaveAConnection(t *testing.T) {
	t.Parallel()
	const size = 3
	type subscribe = func(group string) message.Subscriber
	openDB := func(t *testing.T, db *sql.DB) *sql.DB {
		t.Helper()
		t.Cleanup(func() { require.NoError(t, db.Close()) })
		return db
	}
	onPgx := func(t *testing.T, conn wsql4.Conn) subscribe {
		t.Helper()
		return func(group string) message.Subscriber { return subscriber4(t, wsql4.BeginnerFromPgx(conn), group) }
	}
	version3 := func(t *testing.T, db *sql.DB) subscribe {
		t.Helper()
		return func(group string) message.Subscriber {
			// Only the router may close this version, since a second call races with the first.
			return killtest.Must(wsql.NewSubscriber(db, wsql.SubscriberConfig{
				ConsumerGroup: group, PollInterval: 20 * time.Millisecond, InitializeSchema: true,
				SchemaAdapter: wsql.DefaultPostgreSQLSchema{}, OffsetsAdapter: wsql.DefaultPostgreSQLOffsetsAdapter{},
			}, nil))
		}
	}
	openSQLStore := func(t *testing.T, pool *pgxpool.Pool) (*sql.DB, *sqlstore.Store) {
		t.Helper()
		db := openDB(t, stdlib.OpenDB(*pool.Config().ConnConfig))
		db.SetMaxOpenConns(size)
		return db, killtest.Must(sqlstore.Open(t.Context(), db, sqlstore.PostgreSQL()))
	}

	for name, c := range map[string]struct {
		setting string
		connect func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe)
	}{
		"Pgx": {"MaxConns", func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe) {
			t.Helper()
			return killtest.Must(postgres.Open(t.Context(), pool)), onPgx(t, pool)
		}},
		"StoreDB": {"MaxConns", func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe) {
			t.Helper()
			store := killtest.Must(postgres.Open(t.Context(), pool))
			return store, onPgx(t, store.DB())
		}},
		"Version3OnPgx": {"MaxConns", func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe) {
			t.Helper()
			return killtest.Must(postgres.Open(t.Context(), pool)), version3(t, openDB(t, stdlib.OpenDBFromPool(pool)))
		}},
		"Version3": {"SetMaxOpenConns", func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe) {
			t.Helper()
			db, store := openSQLStore(t, pool)
			return store, version3(t, db)
		}},
		"Version4": {"SetMaxOpenConns", func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, subscribe) {
			t.Helper()
			db, store := openSQLStore(t, pool)
			return store, func(group string) message.Subscriber { return subscriber4(t, wsql4.BeginnerFromStdSQL(db), group) }
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			schema := pgtest.Schema(t)
			store, in := c.connect(t, pgtest.Open(t, configInSchema(t, schema, size)))
			other := pgtest.Open(t, configInSchema(t, schema, 2))
			first := wiringtest.New(t, store).Add("ship", "orders", in("ship")).Add("unprotected", "orders", in("unprotected"))
			second := wiringtest.New(t, store).Add("bill", "orders", in("bill")).Add("other-pool", "orders", onPgx(t, other)("other"))
			third := wiringtest.New(t, store).Add("pack", "orders", parking.Wrap(wiringtest.UserWrapper{Subscriber: in("pack")}))

			require.NoError(t, first.Start(t, "ship"))
			require.NoError(t, second.Start(t))
			wiringtest.RequireRefusal(t, third.Start(t), `"pack"`, "raise "+c.setting+" (currently 3)")

			publisher := killtest.Must(wsql4.NewPublisher(wsql4.BeginnerFromPgx(other), wsql4.PublisherConfig{
				SchemaAdapter: wsql4.DefaultPostgreSQLSchema{},
			}, nil))
			for i := range 5 {
				require.NoError(t, publisher.Publish("orders", message.NewMessage(fmt.Sprint(i), []byte("{}"))))
			}
			await.Value(t, 3*5, func() (claims int) {
				require.NoError(t, other.QueryRow(t.Context(), "select count(*) from idempotency_claim").Scan(&claims))
				return claims
			})
		})
	}
}

func configInSchema(t *testing.T, schema string, size int32) *pgxpool.Config {
	t.Helper()
	config := pgtest.Config(t, size)
	config.ConnConfig.RuntimeParams["search_path"] = schema
	return config
}

func subscriber4(t *testing.T, db wsql4.Beginner, group string) message.Subscriber {
	t.Helper()
	subscriber := killtest.Must(wsql4.NewSubscriber(db, wsql4.SubscriberConfig{
		ConsumerGroup: group, PollInterval: 20 * time.Millisecond, InitializeSchema: true,
		SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}, OffsetsAdapter: wsql4.DefaultPostgreSQLOffsetsAdapter{},
	}, nil))
	t.Cleanup(func() { _ = subscriber.Close() })
	return subscriber
}
