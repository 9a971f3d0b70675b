package unjoined

import (
	"context"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
)

// messageID identifies a message on its way through the middleware of a router. Without Install, the context has no arrival. The
// goroutine then stands for the message, because the router starts one for each.
type messageID struct {
	arrival   *inbound.Arrival
	goroutine string
}

// outerTxs counts the open transactions of each message that has any.
var outerTxs = struct {
	sync.Mutex
	of map[messageID]int
}{of: map[messageID]int{}}

// NoteTx records a transaction that the DB of a store has begun on its pool, until end is called. It returns nil if ctx belongs to no
// message of a router.
func NoteTx(ctx context.Context) (end func()) {
	if message.HandlerNameFromCtx(ctx) == "" {
		return nil
	}
	id := idOf(ctx)
	count(id, 1)
	return sync.OnceFunc(func() { count(id, -1) })
}

// HasOpenTx reports whether the message that ctx belongs to has a transaction of [NoteTx].
func HasOpenTx(ctx context.Context) bool {
	outerTxs.Lock()
	defer outerTxs.Unlock()
	return len(outerTxs.of) > 0 && outerTxs.of[idOf(ctx)] > 0
}

func idOf(ctx context.Context) messageID {
	if arrival := inbound.Received(ctx); arrival != nil {
		return messageID{arrival: arrival}
	}
	return messageID{goroutine: goroutine()}
}

func count(id messageID, n int) {
	outerTxs.Lock()
	defer outerTxs.Unlock()
	if outerTxs.of[id] += n; outerTxs.of[id] == 0 {
		delete(outerTxs.of, id)
	}
}
