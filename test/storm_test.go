package idempotency_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Everything fails now and then, instances are restarted, and the broker delivers each event to all of them.
func TestStorm(t *testing.T) {
	t.Parallel()
	const events, instances, restarts = 100, 3, 5
	b := setup(t)
	sometimes := func(err error) error {
		if rand.N(10) == 0 {
			return err
		}
		return nil
	}
	b.store.claim = func(context.Context, idempotency.Claim) error { return sometimes(errDown) }
	b.store.commit = func(context.Context) error { return sometimes(errDown) }
	b.store.delete = func([]idempotency.Key) error { return sometimes(errDown) }
	handle := idempotency.Handler(func(ctx context.Context, tx *idempotencytest.MemTx, msg *message.Message) ([]*message.Message, error) {
		key, _ := idempotency.KeyFromContext(ctx)
		if err := tx.Write(key.String()); err != nil {
			return nil, err
		}
		if sometimes(errDown) != nil {
			panic("boom")
		}
		return []*message.Message{label(key.String())}, sometimes(errDown)
	})

	var published, dead []*topic
	start := func() *router {
		m, err := idempotency.New(b.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()), idempotency.WithRetries(20))
		require.NoError(t, err)
		r, labels := newRouter(t), &topic{publish: func(*message.Message) error { return sometimes(errDown) }}
		queue, poison := poisonQueue(t)
		published, dead = append(published, labels), append(dead, queue)
		r.AddMiddleware(poison)
		m.Install(r.Router)
		r.AddHandler("create-label", "orders", r.channel, "labels", labels, handle)
		r.AddHandler("notify", "orders", r.channel, "labels", labels, handle) // the first one to stop closes the publisher
		r.start(t)
		return r
	}
	deliver := func(r *router) {
		for _, i := range rand.Perm(events) {
			_ = r.channel.Publish("orders", message.NewMessage(fmt.Sprint(i), nil))
		}
	}

	closed := make(chan error, restarts*instances)
	for range restarts {
		var wg sync.WaitGroup
		for range instances {
			r := start()
			wg.Go(func() {
				deliver(r)
				<-time.After(rand.N(200 * time.Millisecond))
				closed <- r.Close()
			})
		}
		wg.Wait()
	}
	for range restarts * instances {
		require.NoError(t, <-closed)
	}
	deliver(start())

	await.True(t, func() bool {
		labels := make(map[string]bool)
		for _, topic := range published {
			for _, uuid := range topic.uuids() {
				labels[uuid] = true
			}
		}
		return len(labels) == 2*events
	})
	require.Len(t, b.store.Effects(), 2*events)
	for _, queue := range dead {
		require.Empty(t, queue.uuids())
	}
}
