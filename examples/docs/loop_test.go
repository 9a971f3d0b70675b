//go:build docs

package docs

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func TestFormerLoopCarriesOnAfterBadEvents(t *testing.T) {
	t.Parallel()
	pool := newPool(t, "create table label (order_id text check (order_id like 'O-%')); create table reply (n serial, order_id text, ok bool)")
	broker := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	deadLetters, err := broker.Subscribe(t.Context(), "orders.dead")
	require.NoError(t, err)
	var runs atomic.Int32
	orders, _ := startFormerLoop(t, pool, broker, func(ctx context.Context, db *sql.DB, payload []byte) error {
		runs.Add(1)
		_, labelErr := db.ExecContext(ctx, "insert into label values ($1)", string(payload))
		if string(payload) == "O-panic" {
			panic("unknown action")
		}
		_, replyErr := db.ExecContext(ctx, "insert into reply (order_id, ok) values ($1, $2)", string(payload), labelErr == nil)
		return errors.Join(labelErr, replyErr)
	})

	for _, id := range []string{"O-panic", "invalid", "O-1", "O-1", "O-2"} {
		await.Receive(t, orders.send(id).Acked())
	}

	require.Equal(t, "O-panic", await.Receive(t, deadLetters).UUID)
	require.Equal(t, "O-1 O-2", query(t, pool, "select string_agg(order_id, ' ' order by order_id) from label"))
	require.Equal(t, "invalid:false O-1:true O-2:true", query(t, pool, "select string_agg(order_id || ':' || ok, ' ' order by n) from reply"))
	require.EqualValues(t, 4, runs.Load(), "each event runs once")
}

func TestFormerLoopCommitsEachEventBeforeTheNext(t *testing.T) {
	t.Parallel()
	pool := newPool(t, "create table label (number int)")
	orders, _ := startFormerLoop(t, pool, refusingPublisher{t}, func(ctx context.Context, db *sql.DB, _ []byte) error {
		_, err := db.ExecContext(ctx, "insert into label select count(*) + 1 from label")
		time.Sleep(50 * time.Millisecond) // Give the other events a chance to overlap.
		return err
	})

	for _, msg := range []*message.Message{orders.send("O-1"), orders.send("O-2"), orders.send("O-3")} {
		await.Receive(t, msg.Acked())
	}

	require.Equal(t, "1 2 3", query(t, pool, "select string_agg(number::text, ' ' order by number) from label"))
}

func TestFormerLoopNacksUnfinishedEventsAtShutdown(t *testing.T) {
	t.Parallel()
	pool, started := newPool(t, labelTable), make(chan struct{}, 2)
	orders, stop := startFormerLoop(t, pool, refusingPublisher{t}, func(ctx context.Context, _ *sql.DB, _ []byte) error {
		started <- struct{}{}
		<-ctx.Done()
		return ctx.Err()
	})
	first, second := orders.send("O-1"), orders.send("O-2")
	await.Receive(t, started)

	stop()

	await.Receive(t, first.Nacked())
	await.Receive(t, second.Nacked())
	require.Equal(t, "0", query(t, pool, "select count(*)::text from idempotency_claim"))
}

// startFormerLoop runs the guide's recipe until stop is called or the test ends.
func startFormerLoop(t *testing.T, pool *pgxpool.Pool, deadLetters message.Publisher, body func(context.Context, *sql.DB, []byte) error) (orders feed, stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	db, subscriber, stopped := stdlib.OpenDBFromPool(pool), make(feedSubscriber, 1), make(chan error, 1)
	go func() { stopped <- consumeOrders(ctx, db, subscriber, deadLetters, body) }()
	stop = sync.OnceFunc(func() {
		cancel()
		require.NoError(t, errors.Join(<-stopped, db.Close()))
	})
	t.Cleanup(stop)
	return await.Receive(t, subscriber), stop
}

// feed delivers events without waiting for earlier acks, like a topic with several partitions.
type feed struct {
	send func(id string) *message.Message
}

// feedSubscriber hands each subscription to the test.
type feedSubscriber chan feed

func (s feedSubscriber) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message)
	context.AfterFunc(ctx, func() { close(messages) })
	s <- feed{send: func(id string) *message.Message {
		msg := message.NewMessageWithContext(ctx, id, []byte(id))
		messages <- msg
		return msg
	}}
	return messages, nil
}

func (feedSubscriber) Close() error { return nil }
