package chaos_test

import (
	"context"
	"database/sql"
	"errors"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// archive is the name of the second outbox. Both outboxes get the topic invoices, so only the right publisher finds the right place.
const archive = "archive"

// archivePublisher stands for a second broker, whose topics have a prefix.
type archivePublisher struct{ message.Publisher }

// Publish implements [message.Publisher].
func (p archivePublisher) Publish(topic string, messages ...*message.Message) error {
	return p.Publisher.Publish(archive+"-"+topic, messages...)
}

// outboxes are in a schema with the name of their shop.
type outboxes struct{ unnamed, archive *outbox.Publisher }

func migrateOutboxes(ctx context.Context, db *sql.DB, shop string) error {
	if _, err := db.ExecContext(ctx, "create schema "+shop); err != nil {
		return err
	}
	schema := outbox.WithSchema(shop)
	return errors.Join(outbox.Migrate(ctx, db, schema), outbox.Migrate(ctx, db, schema, outbox.WithName(archive)))
}

func openOutboxes(ctx context.Context, db *sql.DB, shop string) outboxes {
	schema, broker := outbox.WithSchema(shop), brokers.Keyed[shop]
	return outboxes{
		unnamed: killtest.Must(outbox.NewPublisher(ctx, db, killtest.Must(broker.Publisher()), schema)),
		archive: killtest.Must(outbox.NewPublisher(ctx, db, archivePublisher{killtest.Must(broker.Publisher())}, schema, outbox.WithName(archive))),
	}
}

// createInvoice returns a handler that notes an order and publishes its invoice through both outboxes. Some first attempts fail after
// that, so that later orders get a chance to overtake.
func (s service) createInvoice(note message.NoPublishHandlerFunc, o outboxes, random killtest.Random) message.NoPublishHandlerFunc {
	var tried sync.Map
	return func(order *message.Message) error {
		err := inOrder(
			func() error { return note(order) },
			func() error { return o.unnamed.Publish(s.topic(invoices), followUp(order, s.topic(invoices))) },
			func() error { return o.archive.Publish(s.topic(invoices), followUp(order, s.topic(archivedInvoices))) },
		)
		if _, isRetry := tried.LoadOrStore(string(order.Payload), true); err == nil && !isRetry && random.IntN(50) == 0 {
			return errors.New("the tax rate is unknown")
		}
		return err
	}
}
