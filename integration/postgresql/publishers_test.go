package postgresql_test

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	wsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// publisherFor returns a publisher for the message that ctx belongs to.
type publisherFor func(ctx context.Context) (message.Publisher, error)

// publishers belong to watermill-sql. They insert in the transaction of the event.
var publishers = map[string]func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, publisherFor){
	"version 4 with pgx": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, publisherFor) {
		t.Helper()
		store := shoptest.NewPostgresStore(t, pool)
		return store, newPublisher4(t, wsql4.BeginnerFromPgx(store.DB()))
	},
	"version 4 with database/sql": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, publisherFor) {
		t.Helper()
		store := shoptest.NewSQLStore(t, pool)
		return store, newPublisher4(t, wsql4.BeginnerFromStdSQL(store.DB()))
	},
	// It ignores the context of messages, so each event needs a publisher of its own.
	"version 3": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, publisherFor) {
		t.Helper()
		return shoptest.NewSQLStore(t, pool), func(ctx context.Context) (message.Publisher, error) {
			tx, err := idempotency.TxFromContext[*sql.Tx](ctx)
			if err != nil {
				return nil, err
			}
			return wsql.NewPublisher(tx, wsql.PublisherConfig{SchemaAdapter: wsql.DefaultPostgreSQLSchema{}}, nil)
		}
	},
}

func newPublisher4(t *testing.T, db wsql4.ContextExecutor) publisherFor {
	t.Helper()
	publisher, err := wsql4.NewPublisher(db, wsql4.PublisherConfig{SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}}, nil)
	require.NoError(t, err)
	return func(context.Context) (message.Publisher, error) { return publisher, nil }
}

func TestPublishersOfWatermillSQL(t *testing.T) {
	t.Parallel()
	for name, open := range publishers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 4)
			config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
			pool := pgtest.Open(t, config)
			require.NoError(t, postgres.Migrate(t.Context(), pool))
			_, err := pool.Exec(t.Context(), wsql.DefaultPostgreSQLSchema{}.SchemaInitializingQueries("labels")[0].Query)
			require.NoError(t, err)
			store, publisher := open(t, pool)
			idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(t, err)
			publish := func(failure error) error {
				_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
					to, err := publisher(msg.Context())
					if err != nil {
						return nil, err
					}
					return nil, errors.Join(to.Publish("labels", message.NewMessageWithContext(msg.Context(), watermill.NewUUID(), []byte("{}"))), failure)
				})(message.NewMessageWithContext(t.Context(), watermill.NewUUID(), nil))
				return err
			}
			stored := func() (n int) {
				require.NoError(t, pool.QueryRow(t.Context(), "select count(*) from watermill_labels").Scan(&n))
				return n
			}

			require.ErrorContains(t, publish(errors.New("out of paper")), "out of paper")
			require.Zero(t, stored())
			require.NoError(t, publish(nil))
			require.Equal(t, 1, stored())
		})
	}
}
