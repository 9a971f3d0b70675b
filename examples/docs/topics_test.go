//go:build docs

package docs

import (
	"errors"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestRejectedTopicBlocksNoOtherAndCanBeDiscarded(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	pool := newPool(t, "select")
	store, err := postgres.Open(ctx, pool)
	require.NoError(t, err)
	db := stdlib.OpenDBFromPool(pool)
	defer func() { require.NoError(t, db.Close()) }()

	broker := make(withoutReminders, 2)
	byTopic := outbox.WithKey(func(topic string, _ *message.Message) string { return topic })
	publisher, err := outbox.OpenPublisher(ctx, db, broker, byTopic)
	require.NoError(t, err)
	tx, err := db.BeginTx(ctx, nil)
	require.NoError(t, err)
	for _, id := range []string{"1", "2"} {
		for _, topic := range []string{"reminders", "labels"} {
			require.NoError(t, publisher.Publish(topic, message.NewMessageWithContext(outbox.InTx(ctx, tx), id, nil)))
		}
	}
	require.NoError(t, tx.Commit())

	publisher.Start(ctx, nil)
	defer func() { require.NoError(t, publisher.Shutdown()) }()

	require.Equal(t, "1", await.Receive(t, broker))
	require.Equal(t, "2", await.Receive(t, broker))

	args := strings.Fields(manualtest.Find(t, `(?m)^idempotency (discard-outbox .*--topic .* --save)`))
	args = append(args, filepath.Join(t.TempDir(), "reminders.json"))

	require.NoError(t, operator.Run(ctx, store, args, strings.NewReader("yes\n"), io.Discard))
	await.Value(t, "0", func() string { return query(t, pool, "select count(*)::text from idempotency_outbox") })
}

// withoutReminders is a broker that rejects one topic, and passes on the UUIDs of other messages.
type withoutReminders chan string

func (withoutReminders) Close() error { return nil }

func (b withoutReminders) Publish(topic string, msgs ...*message.Message) error {
	if topic == "reminders" {
		return errors.New("no queue")
	}
	for _, msg := range msgs {
		b <- msg.UUID
	}
	return nil
}
