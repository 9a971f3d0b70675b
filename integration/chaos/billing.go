package main

import (
	"context"
	"database/sql"
	"errors"
	"math/rand/v2"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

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
type outboxes struct{ unnamed, archive *outbox.Outbox }

func migrateOutboxes(ctx context.Context, db *sql.DB, shop string) error {
	if _, err := db.ExecContext(ctx, "create schema "+shop); err != nil {
		return err
	}
	schema := outbox.WithSchema(shop)
	return errors.Join(outbox.Migrate(ctx, db, schema), outbox.Migrate(ctx, db, schema, outbox.WithName(archive)))
}

func openOutboxes(ctx context.Context, db *sql.DB, shop string) (o outboxes, err error) {
	if o.unnamed, err = outbox.New(ctx, db, outbox.WithSchema(shop)); err != nil {
		return o, err
	}
	o.archive, err = outbox.New(ctx, db, outbox.WithSchema(shop), outbox.WithName(archive))
	return o, err
}

// createInvoice returns a handler that notes an order and publishes its invoice through both outboxes. Some first attempts fail after
// that, so that later orders get a chance to overtake.
func createInvoice(note message.NoPublishHandlerFunc, o outboxes) message.NoPublishHandlerFunc {
	var tried sync.Map
	return func(order *message.Message) error {
		err := inOrder(
			func() error { return note(order) },
			func() error { return o.unnamed.Publish(invoices, followUp(order, invoices)) },
			func() error { return o.archive.Publish(invoices, followUp(order, archivedInvoices)) },
		)
		if _, isRetry := tried.LoadOrStore(string(order.Payload), true); err == nil && !isRetry && rand.N(50) == 0 {
			return errors.New("the tax rate is unknown")
		}
		return err
	}
}
