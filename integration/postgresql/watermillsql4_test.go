package postgresql_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// TestWatermillSQL4 receives events from version 4 of watermill-sql. Its TxFromContext gives handlers the event's transaction,
// wrapped as they expect it.
func TestWatermillSQL4(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, wsql4.Beginner){
		"database/sql": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, wsql4.Beginner) {
			t.Helper()
			return shoptest.NewSQLStore(t, pool), wsql4.BeginnerFromStdSQL(openDB(t, pool))
		},
		"pgx": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, wsql4.Beginner) {
			t.Helper()
			return shoptest.NewPostgresStore(t, pool), wsql4.BeginnerFromPgx(pool)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 8)
			config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
			pool := pgtest.Open(t, config)
			require.NoError(t, postgres.Migrate(t.Context(), pool))
			_, err := pool.Exec(t.Context(), "create table effect (event text)")
			require.NoError(t, err)
			store, topics := open(t, pool)
			deadline := time.Second
			subscriber, err := wsql4.NewSubscriber(topics, wsql4.SubscriberConfig{
				SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}, OffsetsAdapter: wsql4.DefaultPostgreSQLOffsetsAdapter{}, InitializeSchema: true,
				AckDeadline: &deadline, PollInterval: 10 * time.Millisecond,
			}, watermill.NopLogger{})
			require.NoError(t, err)
			require.NoError(t, subscriber.SubscribeInitialize("orders"))
			idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(t, err)
			router, err := message.NewRouter(message.RouterConfig{CloseTimeout: await.Patience}, watermill.NopLogger{})
			require.NoError(t, err)
			idem.Install(router)
			runs := make(chan struct{}, 100)
			router.AddConsumerHandler("create-label", "orders", subscriber, func(msg *message.Message) error {
				tx, ok := wsql4.TxFromContext(msg.Context())
				if !ok {
					return errors.New("no transaction in the context")
				}
				if msg.UUID == "slow" {
					if _, err := tx.ExecContext(msg.Context(), "select pg_sleep(2)"); err != nil {
						return fmt.Errorf("twice as long as the broker waits for the ack: %w", err)
					}
				}
				if _, err := tx.ExecContext(msg.Context(), "insert into effect values ($1)", msg.UUID); err != nil {
					return err
				}
				// Only whole runs count, because a deadline that passes during the claim cancels the handler.
				runs <- struct{}{}
				return nil
			})
			publisher, err := wsql4.NewPublisher(topics, wsql4.PublisherConfig{SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}}, watermill.NopLogger{})
			require.NoError(t, err)
			done := make(chan error, 1)
			go func() { done <- router.Run(context.WithoutCancel(t.Context())) }()
			t.Cleanup(func() {
				require.NoError(t, router.Close())
				require.NoError(t, <-done)
			})

			require.NoError(t, publisher.Publish("orders", message.NewMessage("slow", []byte(`{}`)), message.NewMessage("next", []byte(`{}`))))

			effects := func() (effects []string) {
				require.NoError(t, pool.QueryRow(t.Context(), "select array_agg(event order by event) from effect").Scan(&effects))
				return effects
			}
			await.Value(t, 2, func() int { return len(effects()) })
			require.Equal(t, []string{"next", "slow"}, effects())
			require.Len(t, runs, 2, "the redelivery is a duplicate")
		})
	}
}

func openDB(t *testing.T, pool *pgxpool.Pool) *sql.DB {
	t.Helper()
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}
