//go:build docs

package docs

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestTableOfYourOwnSkipsDuplicatesAndHasItsFaults(t *testing.T) {
	t.Parallel()
	pool := newPool(t, labelTable+"; create table processed (handler text, event_id text, primary key (handler, event_id))")
	router, broker, out := newPlainRouter(t), newBlockingBroker(), &flakyPublisher{}
	poisonQueue, err := middleware.PoisonQueue(out, "orders.dead")
	require.NoError(t, err)
	router.AddMiddleware(poisonQueue)
	router.AddHandler("label", "orders", broker, "labels", out, skipDuplicates(pool, "label", func(tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
		_, err := tx.Exec(msg.Context(), "insert into label values ($1)", string(msg.Payload))
		return []*message.Message{msg.Copy()}, err
	}))
	run(t, router)
	deliver := func(id, order string) {
		require.NoError(t, broker.Publish("orders", message.NewMessage(id, []byte(order))))
	}

	deliver("1", "O-1") // The publisher refuses its message, so the broker redelivers the event.
	deliver("2", "O-2")
	deliver("2", "O-2")
	deliver("2", "reused ID")
	deliver("", "O-3")
	deliver("", "second empty ID")

	require.Equal(t, "O-1 O-2 O-3", query(t, pool, "select string_agg(order_id, ' ' order by order_id) from label"))
	require.Equal(t, []string{"labels O-2", "labels O-3"}, out.published, "the message of O-1 is lost")

	pool.Close()
	deliver("4", "O-4")

	require.Contains(t, out.published, "orders.dead O-4", "a healthy event becomes a dead letter without the database")
}

// flakyPublisher refuses its first message, and records the topics and payloads of the others.
type flakyPublisher struct {
	calls     int
	published []string
}

func (p *flakyPublisher) Publish(topic string, msgs ...*message.Message) error {
	if p.calls++; p.calls == 1 {
		return errors.New("the broker is down")
	}
	p.published = append(p.published, topic+" "+string(msgs[0].Payload))
	return nil
}

func (*flakyPublisher) Close() error { return nil }

func TestRiverPublishesLaterWithOneEventID(t *testing.T) {
	t.Parallel()
	pool, broker := newPool(t, labelTable), gochannel.NewGoChannel(gochannel.Config{}, nil)
	reminders, err := broker.Subscribe(t.Context(), "reminders")
	require.NoError(t, err)
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), nil)
	require.NoError(t, err)
	_, err = migrator.Migrate(t.Context(), rivermigrate.DirectionUp, nil)
	require.NoError(t, err)
	jobs, err := river.NewClient(riverpgxv5.New(pool), &river.Config{
		Workers:           newWorkers(broker),
		Queues:            map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: 1}},
		FetchPollInterval: 100 * time.Millisecond,
	})
	require.NoError(t, err)
	completed, _ := jobs.Subscribe(river.EventKindJobCompleted)
	require.NoError(t, jobs.Start(t.Context()))
	t.Cleanup(func() { await.Receive(t, jobs.Stopped()) })
	process := newProcess(t, pool, func(ctx context.Context, _ postgres.Pool, order Order) error {
		return errors.Join(remindTomorrow(ctx, jobs, order.ID), failFirst(order.Version))
	})

	require.ErrorContains(t, process("1", `{"id": "O-103", "version": 1}`), "paper")
	require.NoError(t, process("2", `{"id": "O-104"}`))
	require.NoError(t, process("2", `{"id": "O-104"}`))

	require.Equal(t, "scheduled", query(t, pool, "select string_agg(state::text, ' ') from river_job"), "only one job waits")
	var jobID int64
	require.NoError(t, pool.QueryRow(t.Context(), "select id from river_job").Scan(&jobID))
	for range 2 {
		_, err := jobs.JobRetry(t.Context(), jobID) // This runs the job at once, even if it has completed.
		require.NoError(t, err)
		msg := await.Receive(t, reminders)
		msg.Ack()
		await.Receive(t, completed)

		require.Equal(t, "O-104", string(msg.Payload))
		require.Equal(t, idempotency.ShortKey(t.Name()+"\x002\x00reminder"), msg.Metadata.Get(idempotency.EventIDMetadata))
	}
}
