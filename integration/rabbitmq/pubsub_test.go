package rabbitmq_test

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// pubSubService runs the middleware on NewPubSub. Its topic and subscriber IDs begin with prefix.
type pubSubService struct {
	t             *testing.T
	prefix, topic string
	conn          *amqp091.Connection
	store         *postgres.Store
	idem          *idempotency.Middleware
	router        *message.Router
	pub           message.Publisher
	sub           message.Subscriber
}

func newPubSubService(t *testing.T) *pubSubService {
	t.Helper()
	s := &pubSubService{t: t, prefix: "shop-" + rand.Text() + "."}
	s.topic = s.prefix + "orders"

	var err error
	s.conn, err = amqp091.Dial(servers.Address(t, servers.RabbitMQ))
	require.NoError(t, err)
	s.store, err = postgres.Open(t.Context(), pgtest.Pool(t, 6), postgres.WithSchema(pgtest.Schema(t)))
	require.NoError(t, err)

	t.Cleanup(func() {
		channel, err := s.conn.Channel()
		require.NoError(t, err)
		for _, id := range []string{s.prefix + "label", s.prefix + "bill"} {
			for exchange, queue := range map[string]string{s.topic: s.topic + "_" + id, id + ".dead": id + ".dead_" + id} {
				_, err := channel.QueueDelete(queue, false, false, false)
				require.NoError(t, errors.Join(err, channel.ExchangeDelete(exchange, false, false)))
			}
		}
		require.NoError(t, s.conn.Close())
	})
	s.deploy()
	return s
}

// deploy replaces the router and its connection to RabbitMQ.
func (s *pubSubService) deploy() {
	idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(s.prefix),
		idempotency.WithOrderingKey("order_id"), idempotency.WithPause(), shoptest.Quiet)
	require.NoError(s.t, err)
	pub, sub, err := amqpmessage.NewPubSub(amqpmessage.Config{URL: servers.Address(s.t, servers.RabbitMQ)})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { require.NoError(s.t, pub.Close()) })

	s.idem, s.router, s.pub, s.sub = idem, message.NewDefaultRouter(nil), pub, parking.Wrap(sub)
	idem.Install(s.router)
}

func (s *pubSubService) run() {
	router, ended := s.router, make(chan error, 1)
	go func() { ended <- router.Run(context.Background()) }()
	select {
	case <-router.Running():
	case err := <-ended:
		require.NoError(s.t, err)
	}
	s.t.Cleanup(func() { require.NoError(s.t, errors.Join(router.Close(), await.Receive(s.t, ended))) })
}

func (s *pubSubService) publish(id string) {
	msg := message.NewMessage(id, nil)
	msg.Metadata.Set("order_id", id)
	require.NoError(s.t, s.pub.Publish(s.topic, msg))
}

func (s *pubSubService) queue() amqp091.Queue {
	channel, err := s.conn.Channel()
	require.NoError(s.t, err)
	defer func() { _ = channel.Close() }()

	queue, err := channel.QueueDeclarePassive(s.topic+"_"+s.prefix+"label", true, false, false, false, nil)
	require.NoError(s.t, err)
	return queue
}

func (s *pubSubService) command(verb string) {
	args := []string{verb, s.prefix + "label", "--yes"}
	require.NoError(s.t, operator.Run(s.t.Context(), s.store, args, strings.NewReader(""), io.Discard))
}

func TestNewPubSubPausesResumesAndRefusesARename(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	handled := make(chan string, 2)
	handle := func(msg *message.Message) error {
		handled <- msg.UUID
		return nil
	}
	s.router.AddConsumerHandler("label", s.topic, s.sub, handle)
	s.run()
	s.publish("1")
	require.Equal(t, "1", await.Receive(t, handled))

	s.command("pause")
	await.Value(t, 0, func() int { return s.queue().Consumers })
	s.publish("2")
	await.Value(t, 1, func() int { return s.queue().Messages })
	s.command("resume")
	require.Equal(t, "2", await.Receive(t, handled))

	require.NoError(t, s.router.Close())
	s.deploy()
	s.router.AddConsumerHandler("renamed", s.topic, s.sub, handle)
	require.ErrorIs(t, s.router.Run(t.Context()), idempotency.ErrSetup)
}

func TestNewPubSubFormsBatchesBeyondThePoolsSize(t *testing.T) {
	t.Parallel()
	const events = 100
	s := newPubSubService(t)
	isBacklogReady := make(chan struct{})
	var total, largest atomic.Int64
	idempotency.AddBatchHandler(s.router, "label", s.topic, s.sub, func(msgs []*message.Message) error {
		<-isBacklogReady
		largest.Store(max(largest.Load(), int64(len(msgs))))
		total.Add(int64(len(msgs)))
		return nil
	})
	s.run()

	for i := range events {
		s.publish(strconv.Itoa(i))
	}
	close(isBacklogReady)

	await.Value(t, events, total.Load)
	require.Greater(t, largest.Load(), int64(6))
}

// slowToSubscribe takes longer than the outbox needs to try a message again.
type slowToSubscribe struct{ message.Subscriber }

func (s slowToSubscribe) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	messages, err := s.Subscriber.Subscribe(ctx, topic)
	<-time.After(1200 * time.Millisecond)
	return messages, err
}

func TestOutboxBacklogReachesEveryQueueOfAFirstStart(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	publisher, err := outbox.Open(t.Context(), s.idem, s.pub)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	require.NoError(t, pgx.BeginFunc(t.Context(), s.store.DB(), func(tx pgx.Tx) error {
		return publisher.Publish(s.topic, message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "1", nil))
	}))

	got := make(chan string, 2)
	for _, name := range []string{"label", "bill"} {
		s.router.AddConsumerHandler(name, s.topic, slowToSubscribe{s.sub}, func(*message.Message) error {
			got <- name
			return nil
		})
	}
	s.run()

	require.ElementsMatch(t, []string{"label", "bill"}, []string{await.Receive(t, got), await.Receive(t, got)})
}

func TestOneOwnerDoesNotExcuseTwoKindsOfBroker(t *testing.T) {
	t.Parallel()
	s := newPubSubService(t)
	publisher, err := outbox.Open(t.Context(), s.idem, s.pub, outbox.WithOwner(s.prefix))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })

	_, err = outbox.Open(t.Context(), s.idem, gochannel.NewGoChannel(gochannel.Config{}, nil), outbox.WithOwner(s.prefix))

	require.ErrorContains(t, err, "would be forwarded to two publishers")
}
