package sqlstoretest

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The servers are real, and the clock of the middleware is simulated.
func testLostConnections(t *testing.T, d dbtest.Driver) {
	for _, trouble := range []string{"InAStatement", "BeforeCommit", "OfAll"} {
		t.Run(trouble, func(t *testing.T) {
			t.Parallel()
			d.Simulate(t, func(t *testing.T) {
				all, end := &nettest.Network{}, time.Now().Add(3*time.Minute)
				store, disconnect := openOn(t, d, all)
				idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(1), idempotency.WithLogger(watermill.NopLogger{}))
				require.NoError(t, err)
				msg := message.NewMessage("1", nil)

				_, err = idem.Middleware(func(msg *message.Message) (_ []*message.Message, err error) {
					switch {
					case time.Now().After(end):
					case trouble == "OfAll":
						all.Cut()
					case trouble == "BeforeCommit":
						_ = disconnect(msg.Context())
					default:
						err = disconnect(msg.Context())
					}
					return nil, err
				})(msg)

				require.True(t, msg.Ack(), "it went back to the broker")
				if trouble == "OfAll" {
					require.NoError(t, err)
				} else {
					require.ErrorContains(t, err, "loses its connection each time")
				}
			})
		})
	}
}

// openOn returns a store on the network, and a function with which a handler ends its own session.
func openOn(t *testing.T, d dbtest.Driver, network *nettest.Network) (idempotency.Store, func(context.Context) error) {
	t.Helper()
	if d.Is("MySQL") {
		config := dbtest.MySQLConfig(t, "")
		config.DialFunc, config.Logger = network.DialContext, &mysql.NopLogger{}
		connector, err := mysql.NewConnector(config)
		require.NoError(t, err)
		db := sql.OpenDB(connector)
		t.Cleanup(func() { _ = db.Close() })
		b := sqltest.Open(t, db, sqlstore.MySQL(), config.DBName)
		t.Cleanup(func() { _ = b.DB().Close() })
		return b.Store, func(ctx context.Context) error {
			_, err := b.DB().ExecContext(ctx, "kill connection_id()")
			return err
		}
	}
	config, schema := pgtest.Config(t, 3), postgres.WithSchema(pgtest.Schema(t))
	config.ConnConfig.DialFunc = network.DialContext
	pool := pgtest.Open(t, config)
	require.NoError(t, postgres.Migrate(t.Context(), pool, schema))
	store, err := postgres.New(t.Context(), pool, schema)
	require.NoError(t, err)
	return store, func(ctx context.Context) error {
		_, err := store.DB().Exec(ctx, "select pg_terminate_backend(pg_backend_pid())")
		return err
	}
}
