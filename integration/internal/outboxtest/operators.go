package outboxtest

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

const defaultTable = "idempotency_outbox"

// Of returns the outboxes as the operators of a store see them.
func Of(t *testing.T, store stores.Source) (found *outboxes.Tables) {
	t.Helper()
	require.NoError(t, store.VisitTables(t.Context(), "", func(_ context.Context, db stores.Database) error {
		found = db.Outboxes
		return nil
	}))
	return found
}

// Head returns the first message of an outbox, with up to three bytes of its payload.
func Head(t *testing.T, store stores.Source, name string) *outboxes.Message {
	t.Helper()
	m, err := Of(t, store).Message(t.Context(), name, 0, 3)
	require.NoError(t, err)
	return m
}

// Discard discards a message, and reports whether it existed.
func Discard(t *testing.T, store stores.Source, name string, number int64) bool {
	t.Helper()
	m, err := Of(t, store).Message(t.Context(), name, number, 0)
	require.NoError(t, err)
	existed, err := Of(t, store).Discard(t.Context(), name, number, cmp.Or(m, &outboxes.Message{}).Stamp)
	require.NoError(t, err)
	return existed
}

// Hide keeps the stores of other tests from listing the outboxes of a schema that has no store.
func Hide(t *testing.T, db *sql.DB) {
	t.Helper()
	dbtest.ExecuteAll(t, db, "create table if not exists idempotency_claim (n integer primary key)")
}

// ByName lets a test ignore the outboxes of other tests.
func ByName(all []idempotency.OutboxStats, err error) (map[string]idempotency.OutboxStats, error) {
	byName := make(map[string]idempotency.OutboxStats)
	for _, s := range all {
		byName[s.Name] = s
	}
	return byName, err
}

func testIsListed(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	Publish(t, s.Pool, Open(t, s.Pool), "1", "2")
	Open(t, s.Pool, outbox.WithName("empty"))
	s.Exec(t, "update idempotency_outbox set created_at = '2020-01-02 03:04:05'")
	s.Exec(t, "create table idempotency_notes_outbox (id integer primary key)")

	all, err := ByName(s.ListOutboxes(t.Context()))

	require.NoError(t, err)
	require.EqualValues(t, 2, all[defaultTable].Messages)
	require.Equal(t, time.Date(2020, 1, 2, 3, 4, 5, 0, time.UTC), all[defaultTable].Oldest.UTC())
	require.Equal(t, idempotency.OutboxStats{Name: "idempotency_empty_outbox"}, all["idempotency_empty_outbox"])
	for _, name := range []string{"idempotency_notes_outbox", "idempotency_claim", defaultTable + " --", ""} {
		require.NotContains(t, all, name)
		require.Nil(t, Head(t, s, name), name)
		require.False(t, Discard(t, s, name, Head(t, s, defaultTable).Number), name)
	}
}

func testIsListedInAnotherSchema(t *testing.T, d dbtest.Driver) {
	s, tenant := d.Open(t), d.Open(t)
	_, apart := d.Apart(t)
	Publish(t, s.Pool, Open(t, s.Pool, outbox.WithSchema(apart)), "1")
	Publish(t, tenant.Pool, Open(t, tenant.Pool), "2")
	own, foreign := apart+"."+defaultTable, tenant.Schema+"."+defaultTable

	all, err := ByName(s.ListOutboxes(t.Context()))

	require.NoError(t, err)
	require.EqualValues(t, 1, all[own].Messages)
	require.Equal(t, "1", Head(t, s, own).UUID)
	require.NotContains(t, all, foreign)
	require.Nil(t, Head(t, s, foreign))
	require.False(t, Discard(t, s, foreign, Head(t, tenant, defaultTable).Number))
}

func testIsListedBesideALockedOne(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	Open(t, s.Pool)
	Open(t, s.Pool, outbox.WithName("locked"))
	lock, unlock := "begin; lock table idempotency_locked_outbox", "rollback"
	if d.Is("MySQL") {
		lock, unlock = "lock tables idempotency_locked_outbox write", "unlock tables"
	}
	conn, err := s.Pool.Conn(t.Context())
	require.NoError(t, err)
	require.NoError(t, dbtest.ErrorOf(conn.ExecContext(t.Context(), lock)))

	all, err := ByName(s.ListOutboxes(t.Context()))

	require.NoError(t, errors.Join(dbtest.ErrorOf(conn.ExecContext(t.Context(), unlock)), conn.Close()))
	require.ErrorContains(t, err, "idempotency_locked_outbox")
	require.Contains(t, all, defaultTable)
}

func testShowsMessages(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	box := Open(t, s.Pool)
	tx, err := s.Pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "u", []byte("\x00\xff\\ and more"))
	msg.Metadata.Set(idempotency.EventIDMetadata, "é")
	require.NoError(t, errors.Join(box.Publish("labels", msg), tx.Commit()))

	head := Head(t, s, defaultTable)
	bare, err := Of(t, s).Message(t.Context(), defaultTable, head.Number, 0)
	require.NoError(t, err)
	want := outboxes.Message{Number: head.Number, Stamp: head.Stamp, Topic: "labels", UUID: "u", EventID: "é", StoredAt: head.StoredAt, Bytes: 12}
	require.EqualExportedValues(t, want, *bare)
	want.Metadata, want.Payload, want.IsCut = msg.Metadata, msg.Payload[:3], true
	require.EqualExportedValues(t, want, *head)

	column := "payload"
	if d.Is("MySQL SQLite") {
		column = "envelope"
	}
	s.Exec(t, "update idempotency_outbox set "+column+" = '{x'")
	require.Equal(t, "{x", string(Head(t, s, defaultTable).Payload))
	require.False(t, Discard(t, s, defaultTable, 0))
	require.True(t, Discard(t, s, defaultTable, head.Number))
	require.False(t, Discard(t, s, defaultTable, head.Number))
	require.Nil(t, Head(t, s, defaultTable))
}

func testGoesOnAfterADiscard(key outbox.Option) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			s, broker, log := d.Open(t), NewBroker(), &logtest.Log{}
			box, name := Open(t, s.Pool, key), cmp.Or(s.Schema, "main")+"."+defaultTable
			Publish(t, s.Pool, box, Numbered("a", 4)...)
			broker.Refuse = func(msg *message.Message) error {
				if msg.UUID == "a1" {
					return errors.New("too large")
				}
				return nil
			}
			ForwardWith(t, box, broker, log.Logger())
			ForwardWith(t, box, broker, log.Logger())
			line := log.Await(t, "too large")
			<-time.After(30 * time.Second)
			require.LessOrEqual(t, len(log.All()), 2, "each instance logs once")
			head := Head(t, s, name)
			require.Equal(t, "a1", head.UUID)
			require.Contains(t, line, fmt.Sprintf("idempotency set-aside %s %d", name, head.Number))

			require.True(t, Discard(t, s, name, head.Number))

			require.Equal(t, []string{"a0", "a2", "a3"}, broker.UUIDs(t, 3))
			AwaitEmpty(t, box)
			require.Empty(t, broker.Messages)
		})
	}
}

// The forwarder has the message in memory, behind the one that it is publishing.
func testForgetsADiscardedMessage(key outbox.Option) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			s, broker := d.Open(t), NewBroker()
			box := Open(t, s.Pool, key)
			Publish(t, s.Pool, box, "a0", "a1", "a2")
			entered, confirmed := make(chan struct{}, 3), make(chan struct{})
			broker.Refuse = func(*message.Message) error {
				entered <- struct{}{}
				<-confirmed
				return nil
			}
			Forward(t, box, broker)
			await.Receive(t, entered)

			require.True(t, Discard(t, s, defaultTable, Head(t, s, defaultTable).Number+1))
			close(confirmed)

			require.Equal(t, []string{"a0", "a2"}, broker.UUIDs(t, 2))
		})
	}
}

// A failover undoes a message that is on its way to the broker, and the new primary gives its number to another one.
func testKeepsASuccessorWithTheSameNumber(key outbox.Option) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			s, broker := d.Open(t), NewBroker()
			box := Open(t, s.Pool, key)
			Publish(t, s.Pool, box, "a0")
			backdate(t, s.Pool)
			entered, confirmed := make(chan struct{}, 2), make(chan struct{})
			broker.Refuse = func(*message.Message) error {
				entered <- struct{}{}
				<-confirmed
				return nil
			}
			confirm := sync.OnceFunc(func() { close(confirmed) })
			defer confirm()
			Forward(t, box, broker)
			await.Receive(t, entered)
			undone, column := Head(t, s, defaultTable), `"offset"`
			if d.Is("MySQL SQLite") {
				column = "id"
			}
			s.Exec(t, "delete from "+defaultTable)
			Publish(t, s.Pool, box, "a1")
			s.Exec(t, fmt.Sprintf("update %s set %s = %d", defaultTable, column, undone.Number))

			existed, err := Of(t, s).Discard(t.Context(), defaultTable, undone.Number, undone.Stamp)
			confirm()

			require.NoError(t, err)
			require.False(t, existed)
			require.Equal(t, []string{"a0", "a1"}, broker.UUIDs(t, 2))
			AwaitEmpty(t, box)
		})
	}
}
