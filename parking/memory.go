package parking

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// isInMemory reports whether store is an idempotencytest.MemStore, or wraps one. Such a store has
// no parking table.
func isInMemory(store parked.Identified) bool {
	_, ok := stores.Find[parked.MemoryStore](store)
	return ok
}

// passthrough is the [messageSource] for a store without a parking table. It forwards messages
// without hooks, so the middleware doesn't try to park them.
type passthrough struct {
	sub *subscription
}

func (p passthrough) subscribe(ctx context.Context, inner message.Subscriber) (<-chan *message.Message, error) {
	const line = "parking: MemStore doesn't park events, so failures are handled as if parking were off; " +
		"use a real database to test parking"
	p.sub.log.Info(line, nil)

	return pause.Subscribe(ctx, inner, p.sub.topic)
}

func (p passthrough) run(_ context.Context, received <-chan *message.Message) {
	for msg := range received {
		// The ordering key goes unused, but a unit test should still reveal a panic in the function
		// passed to WithKey.
		if p.sub.needsOrder {
			p.sub.orderingKey(msg, nil)
		}

		p.sub.out <- msg
	}
}
