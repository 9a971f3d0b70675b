package outbox_test

import (
	"log"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"

	"github.com/watermill-idempotency/idempotency/outbox"
)

// A decorator that reads the message's context has to wrap the outbox's publisher, so that it runs
// before the message is stored.
func ExamplePublisher_decorator() { //nolint:testableexamples // It only shows how to wrap the publisher.
	type correlationKey struct{}
	var publisher *outbox.Publisher // Use the result of OpenPublisher.

	withCorrelationID := message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		if id, ok := msg.Context().Value(correlationKey{}).(string); ok {
			middleware.SetCorrelationID(id, msg)
		}
	})
	decorated, err := withCorrelationID(publisher)
	if err != nil {
		log.Fatal(err)
	}

	// Give decorated to your handlers and buses, and keep publisher for Start and Shutdown.
	_ = decorated
}
