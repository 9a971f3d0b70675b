package incidents

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The bad release's messages aren't due until after the recovery, when no claim would stop them.
func delayedMessagesAreRemoved(d *drill) {
	db := stdlib.OpenDBFromPool(d.pool)
	defer func() { require.NoError(d.t, db.Close()) }()
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	messages := must(broker.Subscribe(d.t.Context(), "labels"))
	publisher := must(outbox.OpenPublisher(d.t.Context(), db, broker, outbox.WithDelays()))
	defer func() { require.NoError(d.t, publisher.Shutdown()) }()

	schedule := func(uuid, eventID, payload string) {
		msg := message.NewMessage(uuid, []byte(payload))
		msg.Metadata.Set(idempotency.EventIDMetadata, eventID)
		msg.Metadata.Set("binary", "\x00")
		delay.Message(msg, delay.For(time.Hour))
		require.NoError(d.t, publisher.Publish("labels", msg))
	}

	d.exec(parcelTable)
	d.deliver(labels, rightLabel, "old")
	schedule("1", labelCreatedID("old"), "old")

	d.startIncident()
	d.deliver(labels, wrongLabel, "a", "b")
	schedule("2", labelCreatedID("a"), "wrong a")
	schedule(labelCreatedID("b"), "", "wrong b")

	d.createSchema()
	d.succeed(d.block("undo-downstream.sql"))
	remove := d.block("undo-delayed.sql")
	d.requireVariables(remove)
	for range 2 {
		require.Regexp(d.t, `removed\s+-+\s+2\n`, d.succeed(remove))
	}
	d.succeed(d.block(deleteTemporary))

	d.undo()
	d.deliver(labels, rightLabel, "a", "b")
	schedule("3", labelCreatedID("a"), "right a")
	schedule("4", labelCreatedID("b"), "right b")
	d.finish([]string{labels}, "old", "a", "b")
	require.Equal(d.t, 3, d.count("idempotency_outbox_delayed"))

	d.exec("update idempotency_outbox_delayed set due_at = now()")
	publisher.Start(d.t.Context(), nil)

	var payloads []string
	for range 3 {
		msg := await.Receive(d.t, messages)
		msg.Ack()
		payloads = append(payloads, string(msg.Payload))
	}
	require.ElementsMatch(d.t, []string{"old", "right a", "right b"}, payloads)
}
