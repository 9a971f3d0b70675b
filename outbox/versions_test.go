package outbox_test

import (
	"context"
	"slices"
	"strconv"
	"testing"

	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// During a deployment, instances with watermill-sql and Watermill's forwarder use the same table. They know no leases, so both may
// publish a message. The test runs in real time, because the other version keeps its locks while it waits.
func TestForwardBesideAnotherVersion(t *testing.T) {
	t.Parallel()
	s := setup(t)
	table := s.schema + ".idempotency_outbox"
	schema := otherSchema{table: table, DefaultPostgreSQLSchema: watermillsql.DefaultPostgreSQLSchema{
		GenerateMessagesTableName: func(string) string { return table },
		GeneratePayloadType:       func(string) string { return "bytea" },
	}}
	stored, err := watermillsql.NewSubscriber(s.db, watermillsql.SubscriberConfig{SchemaAdapter: schema, OffsetsAdapter: otherOffsets{table: table}}, nil)
	require.NoError(t, err)
	broker := newBroker()
	other, err := forwarder.NewForwarder(stored, broker, nil, forwarder.Config{ForwarderTopic: "outbox"})
	require.NoError(t, err)
	stopped := make(chan error, 1)
	go func() { stopped <- other.Run(context.WithoutCancel(t.Context())) }()
	await.Receive(t, other.Running())

	s.forward(t, broker)
	var want []string
	for i := range 50 {
		tx := s.begin(t)
		to := message.Publisher(s)
		if i%2 == 0 {
			into, err := watermillsql.NewPublisher(tx, watermillsql.PublisherConfig{SchemaAdapter: schema}, nil)
			require.NoError(t, err)
			to = forwarder.NewPublisher(into, forwarder.PublisherConfig{ForwarderTopic: "outbox"})
		}
		for j := range 5 {
			msg := label(outbox.InTx(t.Context(), tx), strconv.Itoa(j))
			require.NoError(t, to.Publish("labels", msg))
			want = append(want, msg.UUID)
		}
		require.NoError(t, tx.Commit())
	}
	s.requireAllForwarded(t)
	require.NoError(t, other.Close())
	require.NoError(t, await.Receive(t, stopped))

	var got []string
	for len(got) < len(want) {
		if uuid := broker.uuids(t, 1)[0]; !slices.Contains(got, uuid) {
			got = append(got, uuid)
		}
	}
	require.Equal(t, want, got)
}

type otherSchema struct {
	watermillsql.DefaultPostgreSQLSchema
	table string
}

// SelectQuery implements [watermillsql.SchemaAdapter].
func (o otherSchema) SelectQuery(string, string, watermillsql.OffsetsAdapter) watermillsql.Query {
	return watermillsql.Query{Query: `select "offset", transaction_id, uuid, payload, metadata from ` + o.table + `
		where (select pg_try_advisory_xact_lock(hashtextextended($1, 0))) order by "offset" limit 100 for update`, Args: []any{o.table}}
}

type otherOffsets struct {
	watermillsql.DefaultPostgreSQLOffsetsAdapter
	table string
}

// BeforeSubscribingQueries implements [watermillsql.OffsetsAdapter].
func (otherOffsets) BeforeSubscribingQueries(string, string) []watermillsql.Query { return nil }

// AckMessageQuery implements [watermillsql.OffsetsAdapter].
func (o otherOffsets) AckMessageQuery(_ string, last watermillsql.Row, _ string) watermillsql.Query {
	return watermillsql.Query{Query: "delete from " + o.table + ` where "offset" <= $1`, Args: []any{last.Offset}}
}
