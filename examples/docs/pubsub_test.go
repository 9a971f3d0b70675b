//go:build docs

package docs

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The first of three versions meets a fault. The Pub/Sub guide demands parking and a long hold, and each alone is not enough.
func TestOrderingKeysOfPubSubNeedParkingAndALongHold(t *testing.T) {
	t.Parallel()
	const longHold, shortHold = time.Hour, 100 * time.Millisecond
	for name, c := range map[string]struct {
		isOutage, hasParking bool
		hold                 time.Duration
		want                 string
	}{
		"ErrorWithParking":    {hasParking: true, hold: longHold, want: "1 2 3"},
		"ErrorWithoutParking": {hold: longHold, want: "2 3 1"},
		"OutageWithinTheHold": {isOutage: true, hasParking: true, hold: longHold, want: "1 2 3"},
		"OutageBeyondTheHold": {isOutage: true, hasParking: true, hold: shortHold, want: "2 3 1"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := newPool(t, "create table seen (n serial, version text)")
			network, config := &nettest.Network{}, pool.Config()
			config.ConnConfig.DialFunc = network.DialContext
			store, err := postgres.Open(t.Context(), pgtest.Open(t, config))
			require.NoError(t, err)
			idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithMaxHold(c.hold), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(t, err)
			router := newPlainRouter(t)
			idem.Install(router, "update-status")
			broker := &pubSubClient{afterNack: network.Up, drained: make(chan struct{})}
			var subscriber message.Subscriber = broker
			if c.hasParking {
				subscriber = parking.Wrap(subscriber, parking.WithKey(func(msg *message.Message) string { return msg.Metadata.Get("order_id") }))
			}
			var outage sync.Once
			router.AddConsumerHandler("update-status", "orders", subscriber, func(msg *message.Message) error {
				version := string(msg.Payload)
				switch {
				case c.isOutage:
					outage.Do(func() {
						network.Down()
						if c.hold == longHold {
							time.AfterFunc(5*shortHold, network.Up)
						}
					})
				case version == "1" && !broker.hasContinued.Load():
					return errors.New("the carrier has timed out")
				}
				_, err := store.DB().Exec(msg.Context(), "insert into seen (version) values ($1)", version)
				return err
			})

			run(t, router)

			await.Receive(t, broker.drained)
			await.Value(t, "0", func() string { return query(t, pool, "select count(*)::text from idempotency_parked") })
			require.Equal(t, c.want, query(t, pool, "select string_agg(version, ' ' order by n) from seen"))
		})
	}
}

// A pubSubClient delivers three versions of an order as Google's client does with one ordering key. It continues after a nack,
// and then delivers the nacked version and all later ones again.
type pubSubClient struct {
	afterNack func()
	drained   chan struct{}

	// hasContinued is set when the first version has been acked or nacked.
	hasContinued atomic.Bool
}

func (c *pubSubClient) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for versions := []string{"1", "2", "3"}; len(versions) > 0; {
			versions = c.deliver(ctx, out, versions)
		}
		close(c.drained)
		<-ctx.Done()
	}()
	return out, nil
}

func (c *pubSubClient) Close() error { return nil }

// deliver returns the versions that Pub/Sub sends again.
func (c *pubSubClient) deliver(ctx context.Context, out chan<- *message.Message, versions []string) (again []string) {
	for i, version := range versions {
		msg := message.NewMessageWithContext(ctx, fmt.Sprint("O-104/", version), []byte(version))
		msg.Metadata.Set("order_id", "O-104")
		select {
		case out <- msg:
		case <-ctx.Done():
			return nil
		}
		select {
		case <-msg.Acked():
		case <-msg.Nacked():
			c.afterNack()
			if again == nil {
				again = versions[i:]
			}
		case <-ctx.Done():
			return nil
		}
		c.hasContinued.Store(true)
	}
	return again
}
