package postgresql_test

import (
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	wsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// watermill-sql delivers nothing while an older transaction is open anywhere on the server, so other tests may delay these adapters.
var (
	watermillSQL  = shoptest.Adapter{Name: "WatermillSQL", Server: "postgres", Open: newSQL, Repository: "TxFromContext", Blocks: true}
	watermillSQL4 = shoptest.Adapter{Name: "WatermillSQL4", Server: "postgres", Open: newSQL4, Repository: "TxFromContext4", Blocks: true}
)

// sqlBroker is version 3 of watermill-sql on PostgreSQL.
type sqlBroker struct {
	shoptest.Place
	db *sql.DB
}

func newSQL(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return connectToSQL(t, p)
}

func connectToSQL(t *testing.T, p shoptest.Place) sqlBroker {
	t.Helper()
	db := stdlib.OpenDB(*p.Config(t, 1).ConnConfig)
	t.Cleanup(func() { _ = db.Close() })
	return sqlBroker{p, db}
}

func (b sqlBroker) Create(t *testing.T, topic string) {
	t.Helper()
	queries := wsql.DefaultPostgreSQLSchema{}.SchemaInitializingQueries(topic)
	for _, query := range append(queries, wsql.DefaultPostgreSQLOffsetsAdapter{}.SchemaInitializingQueries(topic)...) {
		_, err := b.db.ExecContext(t.Context(), query.Query, query.Args...)
		require.NoError(t, err)
	}
}

func (b sqlBroker) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := wsql.NewPublisher(b.db, wsql.PublisherConfig{SchemaAdapter: wsql.DefaultPostgreSQLSchema{}}, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (b sqlBroker) Subscriber(t *testing.T, _ string) message.Subscriber {
	t.Helper()
	subscriber, err := wsql.NewSubscriber(b.db, wsql.SubscriberConfig{
		AckDeadline: &b.AckDeadline, PollInterval: 20 * time.Millisecond, ResendInterval: 10 * time.Millisecond, RetryInterval: 20 * time.Millisecond,
		SchemaAdapter: wsql.DefaultPostgreSQLSchema{SubscribeBatchSize: 1}, OffsetsAdapter: wsql.DefaultPostgreSQLOffsetsAdapter{},
	}, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}

func (b sqlBroker) Unacked(t *testing.T, topic string) (n int) {
	t.Helper()
	require.NoError(t, b.db.QueryRowContext(t.Context(), `select count(*) from "watermill_`+topic+`" m where not exists (
		select from "watermill_offsets_`+topic+`" where (last_processed_transaction_id, offset_acked) >= (m.transaction_id, m."offset"))`).Scan(&n))
	return n
}

// sqlBroker4 is version 4, which has the same tables.
type sqlBroker4 struct {
	sqlBroker
	db wsql4.Beginner
}

func newSQL4(t *testing.T, p shoptest.Place) shoptest.Broker {
	t.Helper()
	return sqlBroker4{connectToSQL(t, p), wsql4.BeginnerFromPgx(pgtest.Open(t, p.Config(t, 8)))}
}

func (b sqlBroker4) Publisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher, err := wsql4.NewPublisher(b.db, wsql4.PublisherConfig{SchemaAdapter: wsql4.DefaultPostgreSQLSchema{}}, watermill.NopLogger{})
	require.NoError(t, err)
	return publisher
}

func (b sqlBroker4) Subscriber(t *testing.T, _ string) message.Subscriber {
	t.Helper()
	subscriber, err := wsql4.NewSubscriber(b.db, wsql4.SubscriberConfig{
		AckDeadline: &b.AckDeadline, PollInterval: 20 * time.Millisecond, ResendInterval: 10 * time.Millisecond, RetryInterval: 20 * time.Millisecond,
		SchemaAdapter: wsql4.DefaultPostgreSQLSchema{SubscribeBatchSize: 1}, OffsetsAdapter: wsql4.DefaultPostgreSQLOffsetsAdapter{},
	}, watermill.NopLogger{})
	require.NoError(t, err)
	return subscriber
}
