package idempotency_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// eagerSubscriber delivers messages without waiting for acks, so that handlers overlap.
type eagerSubscriber chan *message.Message

func (s eagerSubscriber) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	context.AfterFunc(ctx, func() { close(s) })
	return s, nil
}

func (eagerSubscriber) Close() error { return nil }

func TestTurnsOfTwoSubscribers(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		deadlocked []string
		atOnce     int64
	}{
		"LeaveTheOneWithoutDeadlocksAlone": {[]string{"ship"}, 1 + 3},
		// They may have deadlocked with each other, and would go on colliding.
		"AreSharedIfBothHadDeadlocks": {[]string{"ship", "bill"}, 1},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t), newRouter(t)
			b.Install(r.Router)
			subscribers := map[string]eagerSubscriber{"ship": make(eagerSubscriber), "bill": make(eagerSubscriber)}
			var begun atomic.Int64
			for name, subscriber := range subscribers {
				r.AddConsumerHandler(name, name, subscriber, func(msg *message.Message) error {
					begun.Add(1)
					_, err := taking(time.Second)(msg)
					return err
				})
			}
			pending := slices.Clone(c.deadlocked)
			b.store.claim = func(_ context.Context, claim idempotency.Claim) error {
				if claim.EventID == "first" && len(pending) > 0 && pending[0] == claim.SubscriberID {
					pending = pending[1:]
					return errDeadlock
				}
				return nil
			}
			r.start(t)
			for _, name := range c.deadlocked {
				subscribers[name] <- order("first")
				wait(time.Minute)
			}
			begun.Store(0)

			for i := range 3 {
				subscribers["ship"] <- order(fmt.Sprint(i))
				subscribers["bill"] <- order(fmt.Sprint(i))
			}
			wait(time.Millisecond)
			atOnce := begun.Load()
			wait(time.Minute)

			require.Empty(t, pending)
			require.Equal(t, c.atOnce, atOnce)
		})
	}
}
