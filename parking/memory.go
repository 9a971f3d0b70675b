package parking

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// isInMemory reports whether the store is an idempotencytest.MemStore, or wraps one.
func isInMemory(store parked.Identified) bool {
	_, ok := stores.Find[parked.MemoryStore](store)
	return ok
}

// subscribeInMemory is [subscription.subscribe] without a table.
func (s *subscription) subscribeInMemory(ctx context.Context, inner message.Subscriber) (<-chan *message.Message, error) {
	s.log.logger.Info("parking: MemStore parks nothing, so events fail as they would without parking; test parking on a database", nil)
	return pause.Subscribe(ctx, inner, s.topic)
}

// passThrough is [subscription.run] without a table. Messages get no ticket, so the middleware does not try to park them.
func (s *subscription) passThrough(_ context.Context, received <-chan *message.Message) {
	for msg := range received {
		// The ordering key is not needed, but a test should show if the user's function panics.
		if s.needsOrder {
			s.keyOf(msg, nil)
		}
		s.out <- msg
	}
}
