package parking

import (
	"context"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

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
	// An event that is held or becomes a dead letter is not nacked, so only this line explains it.
	s.log.logger.Info("parking: MemStore parks nothing, so the handler runs as it would without parking", nil)
	return inner.Subscribe(ctx, s.topic)
}

// passThrough is [subscription.run] without a table. Messages get no ticket, so the middleware does not try to park them.
func (s *subscription) passThrough(ctx context.Context, received <-chan *message.Message) {
	var watchers sync.WaitGroup
	defer watchers.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// The middleware logs each failure, but its advice to add parking would puzzle a user who has done so.
	explain := sync.OnceFunc(func() {
		s.log.logger.Error("parking: MemStore parks nothing, so failed events go back to the broker; test parking on a database", nil, nil)
	})

	for msg := range received {
		// The ordering key is not needed, but a test should show if the user's function panics.
		if s.needsOrder {
			s.keyOf(msg, nil)
		}
		s.out <- msg
		watchers.Go(func() {
			select {
			case <-ctx.Done():
			case <-msg.Acked():
			case <-msg.Nacked():
				if ctx.Err() == nil {
					explain()
				}
			}
		})
	}
}
