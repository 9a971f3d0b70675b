package main

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

const orderMetadata = "order"

// shipping is the handler whose failed events are parked.
type shipping struct {
	hasRateForNorway atomic.Bool
}

func (s *shipping) createLabel(msg *message.Message) error {
	order, payload := msg.Metadata.Get(orderMetadata), string(msg.Payload)
	// The shop adds the rate right after the first failure, so a retry repairs the order.
	if strings.Contains(payload, `"NO"`) && !s.hasRateForNorway.Swap(true) {
		return idempotency.Permanent(errors.New(`no shipping rate for country "NO"`))
	}
	if strings.Contains(payload, "freight") {
		return idempotency.Unavailable(fmt.Errorf("book freight for %s: 503 Service Unavailable", order))
	}
	return nil
}

// troubledOrders returns an order that waits for a person, two events behind it, and orders that wait for a carrier.
func troubledOrders() []*message.Message {
	events := []*message.Message{
		newEvent("order-placed", 48220, `"city": "Bergen", "country": "NO"`),
		newEvent("order-paid", 48220, `"amount": "59.00"`),
		newEvent("order-packed", 48220, `"parcels": 1`),
	}
	for i := range 12 {
		events = append(events, newEvent("order-placed", 48230+i, `"delivery": "freight"`))
	}
	return events
}

func newEvent(kind string, number int, fields string) *message.Message {
	order := fmt.Sprint("O-", number)
	msg := message.NewMessage(watermill.NewUUID(), fmt.Appendf(nil, `{"order": %q, %s}`, order, fields))
	msg.Metadata.Set(idempotency.EventIDMetadata, kind+"/"+order)
	msg.Metadata.Set(orderMetadata, order)
	return msg
}
