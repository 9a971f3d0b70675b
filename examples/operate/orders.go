package main

import (
	"context"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermill-idempotency/idempotency"
)

const (
	ordersTopic   = "orders"
	orderMetadata = "order"

	// orderInterval is the time between orders.
	orderInterval = 200 * time.Millisecond

	// ordersPerDuplicate is how often an event is published twice.
	ordersPerDuplicate = 5

	// ordersPerConflict is how often an event ID is reused with different content.
	ordersPerConflict = 500
)

// startOrderFeed returns a broker that delivers simulated orders to one handler. Handlers can't
// share a broker, because GoChannel has to wait for each ack to keep messages in order, so pausing
// one handler would block the others.
func startOrderFeed(ctx context.Context, router *message.Router) *gochannel.GoChannel {
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	go func() {
		select {
		case <-router.Running():
			publishOrders(ctx, broker)
		case <-ctx.Done():
		}
	}()
	return broker
}

// publishOrders publishes orders until ctx is canceled. It ignores errors, because GoChannel fails
// only after it has been closed.
func publishOrders(ctx context.Context, broker *gochannel.GoChannel) {
	_ = broker.Publish(ordersTopic, failingOrders()...)

	nextOrderAt := time.Now()
	for number := 1; ctx.Err() == nil; number++ {
		order := newEvent("order-placed", number, `"country": "DE"`)
		_ = broker.Publish(ordersTopic, order)

		if number%ordersPerDuplicate == 0 {
			_ = broker.Publish(ordersTopic, order.Copy())
		}
		if number%ordersPerConflict == 0 {
			conflict := order.Copy()
			conflict.Payload = []byte(`{"order": "another"}`)
			_ = broker.Publish(ordersTopic, conflict)
		}

		// Keep to a fixed schedule, so that a paused handler has a backlog to catch up on.
		nextOrderAt = nextOrderAt.Add(orderInterval)
		select {
		case <-time.After(time.Until(nextOrderAt)):
		case <-ctx.Done():
		}
	}
}

// failingOrders returns events that the shipping handler can't process right away.
func failingOrders() []*message.Message {
	const (
		norwayOrder       = 48220
		firstFreightOrder = 48230
		freightOrders     = 12
	)

	// The first event fails until you retry it, and the other two wait behind it.
	events := []*message.Message{
		newEvent("order-placed", norwayOrder, `"city": "Bergen", "country": "NO"`),
		newEvent("order-paid", norwayOrder, `"amount": "59.00"`),
		newEvent("order-packed", norwayOrder, `"parcels": 1`),
	}

	// These wait for a freight carrier that's down.
	for i := range freightOrders {
		events = append(events, newEvent("order-placed", firstFreightOrder+i, `"delivery": "freight"`))
	}
	return events
}

// newEvent returns an event for the given order number, with fields spliced into its JSON payload.
func newEvent(kind string, number int, fields string) *message.Message {
	order := fmt.Sprint("O-", number)
	msg := message.NewMessage(watermill.NewUUID(), fmt.Appendf(nil, `{"order": %q, %s}`, order, fields))
	msg.Metadata.Set(idempotency.EventIDMetadata, kind+"/"+order)
	msg.Metadata.Set(orderMetadata, order)
	return msg
}

func orderID(msg *message.Message) string {
	return msg.Metadata.Get(orderMetadata)
}
