//go:build docs

package docs

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The first of three versions meets a fault. The guide "SQS and Pub/Sub" demands parking and a long hold, and each alone is not enough.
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
			database := newStoppableDatabase(t, pool)
			store, err := postgres.Open(t.Context(), database.pool)
			require.NoError(t, err)
			idem, err := idempotency.New(store, idempotency.WithMaxHold(c.hold), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(t, err)
			router := newPlainRouter(t)
			idem.Install(router, "update-status")
			broker := &pubSubClient{afterNack: database.start, drained: make(chan struct{})}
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
						database.stop()
						if c.hold == longHold {
							time.AfterFunc(5*shortHold, database.start)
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

// A stoppableDatabase has a pool whose sockets break at stop. The pool cannot connect again before start.
type stoppableDatabase struct {
	pool *pgxpool.Pool

	mu        sync.Mutex
	isStopped bool
	sockets   []net.Conn
}

func newStoppableDatabase(t *testing.T, like *pgxpool.Pool) *stoppableDatabase {
	t.Helper()
	d := &stoppableDatabase{}
	config := like.Config()
	dial := config.ConnConfig.DialFunc
	config.ConnConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.isStopped {
			return nil, errors.New("the database is down")
		}
		socket, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		d.sockets = append(d.sockets, socket)
		return socket, nil
	}
	d.pool = pgtest.Open(t, config)
	return d
}

func (d *stoppableDatabase) stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isStopped = true
	for _, socket := range d.sockets {
		_ = socket.Close()
	}
}

func (d *stoppableDatabase) start() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isStopped = false
}
