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

// subscribeInMemory replaces [subscription.subscribe] when there's no parking table.
func (s *subscription) subscribeInMemory(
	ctx context.Context,
	inner message.Subscriber,
) (<-chan *message.Message, error) {
	const line = "parking: MemStore parks nothing, so events fail as they would without parking; " +
		"test parking on a database"
	s.log.Info(line, nil)

	return pause.Subscribe(ctx, inner, s.topic)
}

// runInMemory replaces [subscription.run] when there's no parking table. It forwards messages
// without hooks, so the middleware doesn't try to park them.
func (s *subscription) runInMemory(_ context.Context, received <-chan *message.Message) {
	for msg := range received {
		// The ordering key goes unused, but a unit test should still reveal a panic in the function
		// passed to WithKey.
		if s.needsOrder {
			s.orderingKey(msg, nil)
		}

		s.out <- msg
	}
}
