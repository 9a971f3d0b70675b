package migrations_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The table is as logical replication leaves it, with a row that its sequence doesn't know about.
// The role has only the documented privileges.
func TestManualKeepsDelaysWorkingOnANewServer(t *testing.T) {
	t.Parallel()
	updateSequence := manualtest.Block(t, "sql", "setval", "idempotency_outbox_delayed")
	s := newStandIn(t, `insert into idempotency_outbox_delayed
		values (1, now(), '{"destination_topic": "reminders", "uuid": "R-1"}');`+updateSequence)

	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	received, err := broker.Subscribe(t.Context(), "reminders")
	require.NoError(t, err)
	publisher, err := outbox.OpenPublisher(t.Context(), s.db, broker, outbox.WithDelays())
	require.NoError(t, err)
	defer func() { require.NoError(t, publisher.Shutdown()) }()

	msg := message.NewMessage("R-2", nil)
	delay.Message(msg, delay.For(time.Hour))
	require.NoError(t, publisher.Publish("reminders", msg))
	publisher.Start(t.Context(), nil)

	require.Equal(t, "R-1", await.Receive(t, received).UUID)
}

func TestDelayedTableJoinsAnOutboxLaterOnTheSearchPath(t *testing.T) {
	t.Parallel()
	later := tablestest.New(t)
	earlier := tablestest.New(t)
	db := tablestest.Pool(t, map[string]string{"search_path": earlier.Schema + "," + later.Schema})

	// The outbox is pinned to its schema while the earlier one is missing.
	earlier.Execute(t, "drop schema {schema}")
	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithSchema(later.Schema)))
	require.NoError(t, outbox.Migrate(t.Context(), db))
	earlier.Execute(t, "create schema {schema}")

	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithDelays()))

	later.Execute(t, "select from {schema}.idempotency_outbox_delayed")
	_, err := outbox.New(t.Context(), db, outbox.WithDelays())
	require.NoError(t, err)
}

func TestRowSecurityOnDelayedTableIsReportedOnlyByItsOutbox(t *testing.T) {
	t.Parallel()
	s := newStandIn(t, `alter table idempotency_outbox_delayed enable row level security;
		create policy some_rows on idempotency_outbox_delayed using (id > 0);
		alter table idempotency_billing_outbox enable row level security`)
	var log logtest.Log

	_, err := postgres.New(t.Context(), s.pool, postgres.WithLogger(log.Logger()))
	require.NoError(t, err)
	require.Empty(t, log.With())

	_, err = outbox.New(t.Context(), s.db, outbox.WithDelays(), outbox.WithLogger(log.Logger()))
	require.NoError(t, err)
	require.Len(t, log.With("row-level security", "idempotency_outbox_delayed"), 1)
}
