package main

import (
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

func init() {
	steps = append(steps, func() {
		idem := newMiddleware(idempotency.WithRetries(0))

		// The second delivery gets the messages from the database.
		handler := idem.Middleware(func(*message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessage(rand.Text(), nil), message.NewMessage(rand.Text(), []byte{})}, nil
		})
		must(handler(newMessage("tombstones", "")))
		for _, msg := range must(handler(newMessage("tombstones", ""))) {
			fmt.Println("nil payload", msg.UUID, msg.Payload == nil)
		}

		// The handler fails, so that each version has to compute the ID.
		_, _ = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			fmt.Println("outgoing ID", idempotency.OutgoingID(msg.Context(), "label"))
			return nil, errors.New("out of paper")
		})(newMessage("outgoing", ""))
	})
}
