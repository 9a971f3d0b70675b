package outbox_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/shards"
)

const defaultTable = "idempotency_outbox"

// seenFrom returns the outboxes as an operator with that pool sees them.
func (s *service) seenFrom(db *sql.DB) *outboxes.Tables {
	return outboxes.New(&tables.Tables{Dialect: tables.PostgreSQL{}, Schema: s.schema + ".", Access: func(do func(*sql.DB) error) error { return do(db) }})
}

func discardHead(t *testing.T, boxes *outboxes.Tables, name string) *outboxes.Message {
	t.Helper()
	head, err := boxes.Message(t.Context(), name, 0, 100)
	require.NoError(t, err)
	existed, err := boxes.Discard(t.Context(), name, head.Number, head.Stamp)
	require.NoError(t, err)
	require.True(t, existed)
	return head
}

// The message with the lease is discarded during its call. The other instance must wait for the holder, but not for the lease to expire.
func TestDiscardKeepsTheLease(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		takes  time.Duration
		answer error
	}{
		"confirmed at once": {3 * outbox.PollInterval, nil},
		"confirmed later":   {2 * outboxes.FreshFor, nil},
		"refused":           {3 * outbox.PollInterval, errors.New("too large")},
		"hanging":           {time.Hour, context.Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, broker, entered := setup(t), newBroker(), make(chan struct{})
				uuids := s.publish(t, "first", "2", "3")
				broker.refuse = func(msg *message.Message) error {
					if string(msg.Payload) != "first" {
						return nil
					}
					close(entered)
					select {
					case <-time.After(test.takes):
					case <-msg.Context().Done():
					}
					return test.answer
				}
				s.forward(t, broker)
				await.Receive(t, entered)
				s.forward(t, broker)

				discardHead(t, s.seenFrom(s.db), defaultTable)
				<-time.After(5 * time.Second)

				if test.answer != nil {
					uuids = uuids[1:]
				}
				require.Equal(t, uuids, broker.uuids(t, len(broker.messages)))
			})
		})
	}
}

func TestOperatorsWithFewPrivileges(t *testing.T) {
	t.Parallel()
	ctx, s := t.Context(), setup(t)
	s.publish(t, "1")
	role, db := s.newRole(t)
	boxes := s.seenFrom(db)
	require.NoError(t, outbox.Migrate(ctx, s.db, outbox.WithSchema(s.schema), outbox.WithName("closed")))
	require.NoError(t, outbox.Migrate(ctx, s.db, outbox.WithSchema(pgtest.Schema(t))))
	s.exec(t, fmt.Sprintf("grant usage on schema %s to %s; grant select on {table} to %[2]s", s.schema, role))

	all, err := boxes.ListReadable(ctx)
	require.Len(t, all, 1)
	require.ErrorIs(t, err, outboxes.ErrNoAccess)
	require.EqualError(t, err, "idempotency: read outbox idempotency_closed_outbox: the role lacks a privilege; grant SELECT on the table")
	_, err = boxes.ListOutboxes(ctx)
	require.NoError(t, err)

	_, err = boxes.Discard(ctx, defaultTable, 1, 0)
	require.ErrorContains(t, err, "grant DELETE")
	s.exec(t, "grant delete on {table} to "+role)
	discardHead(t, boxes, defaultTable)

	tx := s.begin(t)
	defer func() { _ = tx.Rollback() }()
	_, err = tx.ExecContext(ctx, "lock table "+s.schema+"."+defaultTable)
	require.NoError(t, err)
	_, err = boxes.ListOutboxes(ctx)
	require.Error(t, err, "the closed outbox hides the locked one")
}

func TestOperatorsReadOlderTables(t *testing.T) {
	t.Parallel()
	for _, change := range []string{"payload type json using null", "payload type jsonb using null", "payload type text", "created_at set default current_timestamp"} {
		t.Run(change, func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 2)
			config.ConnConfig.RuntimeParams["timezone"] = "Pacific/Niue"
			s := setupWith(t, config)
			s.exec(t, "alter table {table} alter "+change)
			s.Outbox = s.instance(t, s.db).Outbox
			s.publish(t, "label")

			head := discardHead(t, s.seenFrom(s.db), defaultTable)

			require.Equal(t, "label", string(head.Payload))
			require.WithinDuration(t, time.Now(), head.StoredAt, time.Hour)
		})
	}
}

func TestFullName(t *testing.T) {
	t.Parallel()
	for quoted, want := range map[string]string{"shop.": "shop.", `"A.""b".`: `A."b.`, "`a``b`.": "a`b."} {
		require.Equal(t, want+defaultTable, outboxes.FullName(quoted+defaultTable))
	}
}

func TestShardsNameTheirOutboxes(t *testing.T) {
	t.Parallel()
	members := map[string]shards.Shard{"eu": setup(t).store.(shards.Shard), "us": setup(t).store.(shards.Shard)}
	store, err := shards.New(members, func(string) string { return "eu" })
	require.NoError(t, err)

	all, err := store.ListOutboxes(t.Context())

	require.NoError(t, err)
	require.Subset(t, all, []idempotency.OutboxStats{{Name: "eu/" + defaultTable}, {Name: "us/" + defaultTable}})
}

// The messages of one call have different traces, as in a batch handler.
func TestPublishStoresEachTrace(t *testing.T) {
	t.Parallel()
	s, broker := setup(t), newBroker()
	traced := func(ctx context.Context, id string) *message.Message {
		return label(context.WithValue(ctx, contract.TraceKey{}, func(context.Context, message.Metadata) message.Metadata {
			return message.Metadata{"traceparent": id}
		}), id)
	}

	require.NoError(t, s.handle(t, func(ctx context.Context) error { return s.Publish("labels", traced(ctx, "1"), traced(ctx, "2")) }))
	s.forward(t, broker)

	for _, msg := range broker.receive(t, 2) {
		require.Equal(t, string(msg.Payload), msg.Metadata.Get("traceparent"))
	}
}

func TestLockInAnotherSchemaIsNotAnError(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 3)
	config.ConnConfig.Database = pgtest.Database(t, "")
	pool := pgtest.Open(t, config)
	store, err := postgres.Open(t.Context(), pool, postgres.WithSchema("shipping"))
	require.NoError(t, err)
	db := openDB(t, pool)
	require.NoError(t, outbox.Migrate(t.Context(), db))
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, tx.Rollback()) }()
	_, err = tx.ExecContext(t.Context(), "lock table "+defaultTable)
	require.NoError(t, err)

	all, err := store.ListOutboxes(t.Context())

	require.NoError(t, err)
	require.Empty(t, all)
}
