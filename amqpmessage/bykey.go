package amqpmessage

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

// ParallelByKey returns a subscriber that gives handlers up to n messages at once. It takes the configuration of
// amqp.NewSubscriber, and opens no connection.
//
// The function key returns the ordering key of a message, such as the ID of an order. Messages with the same ordering key are
// processed one after the other. That includes all messages for which it returns "". If you need no order, return the UUID of
// the message. Only a handler of idempotency.AddOrderedBatchHandler gets several messages of one ordering key at once, in their order.
//
// RabbitMQ spreads the messages of a queue over its consumers, so the order is kept only while there is one. A rolling
// deployment has two, so declare the queue with x-single-active-consumer.
//
// Each further topic of the subscriber adds room for one more message. Each topic always has room for one, so a slow topic does
// not stop the others. Your database pool needs a connection for each running message, and one more. For a handler of
// idempotency.AddBatchHandler, n is the size of a batch, and the subscriber delivers the next messages while a batch runs.
//
// # Messages that fail or hang
//
// If the handler fails, it gets the message again after 100 ms, while messages with other ordering keys continue. The message does
// not go back to the queue, because later ones would overtake it. So the queue's delivery limit never ends these retries. Use
// package parking or a PoisonQueue for that.
//
// The subscriber fetches up to 4 × n messages of each queue, and keeps them in memory. When all of them wait behind messages
// that fail or hang, the whole queue stops, and the subscriber logs an error.
//
// With package shards, these messages may wait for the database of one shard. If the queue then stands still for five seconds,
// the subscriber fetches more, so that other shards continue. The limit is 100 × n messages, or about 64 MiB. It keeps that
// prefetch count until it reconnects. It cannot raise the count for a single active or exclusive consumer, an auto-delete queue
// or a stream.
//
// # Settings that differ from amqp.NewSubscriber
//
// ParallelByKey ignores these settings, and logs those that you have changed:
//
//   - Consume.Qos, because the prefetch count follows from n.
//   - Consume.NoWait, because the subscriber always waits for RabbitMQ's answer.
//   - Connection.Reconnect and Connection.AmqpConfig.Recovery, because the subscriber tries to connect each second.
//
// With Consume.NoRequeueOnNack, a message that fails or cannot be decoded goes to the queue's dead-letter exchange. If there is
// none, RabbitMQ deletes it. A healthy message that the middleware nacks during an outage is kept and delivered again.
//
// ParallelByKey logs the settings that lose messages, such as an auto-delete queue. By default, a stream skips events after each
// restart or lost connection. Set x-stream-offset to "first" in Consume.Arguments, and let claims outlast the stream's retention.
//
// # Crashes and the delivery limit
//
// After a crash or a lost connection, RabbitMQ redelivers all messages without an ack, even those that the handler has
// processed. The middleware skips these duplicates. Once the subscriber has noticed the loss, running handlers finish, but the
// middleware starts no other for the messages of that connection. A dead letter whose ack was lost before has no claim. It runs
// again, perhaps after a later message of its ordering key.
//
// A quorum queue counts that as a failed delivery of every message that the service has fetched. After 20 failed deliveries,
// RabbitMQ 4 sends a message to the dead-letter exchange, or drops it if there is none. So one message that crashes the service
// again and again endangers the healthy ones beside it. The subscriber protects them in two steps:
//
//   - Messages with two or more failed deliveries run one at a time, with their ordering keys in random order. So some healthy
//     ones finish before each crash. A message that hangs delays the next one for five seconds at most.
//   - If the first message after a start has used up half of the limit, the subscriber logs an error. It then fetches one
//     message at a time until such messages are done. Another crash now counts against one message only, but puts it behind the
//     others, even those of its ordering key.
//
// For the second step, the subscriber must know the limit, and clients cannot see policies. Without the queue argument
// x-delivery-limit, it assumes 20, or no limit before RabbitMQ 4. A limit of -1 turns the step off, and keeps the order without
// dead letters.
//
// To see the count of failed deliveries, Subscribe fetches the first message of a backlog alone. A crash at that moment puts
// this message behind the other redelivered ones. The standby of a single active consumer must not take over at that moment, so
// it waits a second for each queue with a backlog.
//
// A single active consumer skips the second step if it starts as a standby, or if the queue has the argument
// x-dead-letter-exchange. With that argument, the order survives restarts and crashes, but a crash loop can turn all fetched
// messages into dead letters.
//
// A clean shutdown counts as a failed delivery if the queue has x-single-active-consumer, or if the server is RabbitMQ 4.2 or
// older. Otherwise, the subscriber returns its messages in their order, and they use up no delivery.
//
// # The consumer timeout
//
// RabbitMQ redelivers a message that has had no ack for its consumer_timeout, by default 30 minutes. The subscriber then logs
// an error and subscribes again. The time counts from the fetch, so a slow backlog can use it up. So can an outage, because the
// subscriber keeps its messages beyond idempotency.WithMaxHold.
//
// If the queue has a standby, a timeout can break the order. RabbitMQ 4.3 takes back only the oldest messages, and gives the
// standby new ones before the others are back. So set x-consumer-timeout in Consume.Arguments to more milliseconds than your
// longest outage takes. A standby then replaces an instance whose handler hangs only after that time.
//
// On RabbitMQ 4.3, a timeout uses up no delivery. Older servers count each one as a failed delivery, so an outage of five hours
// uses up half of the default limit.
//
// # Messages that cannot be decoded
//
// A marshaler can fail because the message is broken, or because a service such as a schema registry is down. The subscriber
// therefore logs the error and tries again twice a second. The first of these cases that fits decides when it gives up:
//
//   - The error wraps [ErrMalformed] or comes from amqp.DefaultMarshaler, or the marshaler or the function key panics. The
//     subscriber gives up at once.
//   - The error is a [net.Error], or the marshaler now fails on a message that it has decoded before. If it has decoded none
//     yet, the subscriber tests it with the newest other message. That looks like an outage, so the subscriber tries for 15
//     minutes.
//   - After any other error, the subscriber tries for a minute.
//
// Meanwhile, later messages with the same ordering key wait. To find them, the subscriber calls key with messages that have
// their headers and no payload. If your ordering key comes from the payload or is the UUID, all later messages wait.
//
// When the subscriber gives up, it rejects the message, and the dead-letter exchange gets its original bytes and headers. No
// handler sees it. If a policy sets that exchange, set Consume.NoRequeueOnNack, because the subscriber cannot see the policy.
//
// Without that setting and without the queue argument x-dead-letter-exchange, a rejection could delete the message. So the
// subscriber keeps trying to decode it, and lets later messages overtake it. The message still counts among the 4 × n that are
// fetched.
func ParallelByKey(config amqp.Config, n int, key func(*message.Message) string, logger watermill.LoggerAdapter) (*Subscriber, error) {
	err := config.ValidateSubscriber()
	if n < 1 {
		err = errors.Join(err, fmt.Errorf("%d messages at once; use 1 or more", n))
	}
	if key == nil {
		err = errors.Join(err, errors.New("the ordering key function is nil; pass one, which may return the UUID if you need no order"))
	}
	if err != nil {
		return nil, fmt.Errorf("amqpmessage: ParallelByKey: %w", err)
	}
	if logger == nil {
		logger = watermill.NopLogger{}
	}
	logSubscriberSettings(config, logger)
	s := &Subscriber{
		config: config, key: key, n: n, shared: make(chan struct{}, n-1), logger: logger, connection: newConnection(config.Connection),
		standbyPause: standbyPause,
	}
	s.closing, s.cancel = context.WithCancel(context.Background())
	return s, nil
}

// Subscriber is the [message.Subscriber] that [ParallelByKey] returns. It is safe for concurrent use.
type Subscriber struct {
	config amqp.Config
	key    func(*message.Message) string
	n      int
	// shared has an element for each message that a handler has beside its first.
	shared     chan struct{}
	logger     watermill.LoggerAdapter
	connection *connection
	// standbyPause is a field, so that tests can change it.
	standbyPause time.Duration

	closing context.Context //nolint:containedctx // ends with Close
	cancel  context.CancelFunc
	// starting guards the start of a subscription against Close.
	starting      sync.Mutex
	subscriptions sync.WaitGroup
}

// SubscribeInitialize implements [message.SubscribeInitializer]. It declares the queue of a topic, and its exchange if there is
// one. Subscribe does the same, so this is for queues that the service only publishes to.
func (s *Subscriber) SubscribeInitialize(topic string) error {
	channel, err := s.connection.channel()
	if err == nil {
		err = errors.Join(s.declare(channel, topic, s.config.Queue.GenerateName(topic)), channel.Close())
	}
	if err != nil {
		return fmt.Errorf("amqpmessage: declare the queue of %q: %w", topic, err)
	}
	return nil
}

// topicBuilder is the topology builder of package amqpv3, which needs the topic.
type topicBuilder interface {
	BuildTopic(channel *amqp091.Channel, topic, queue string, logger watermill.LoggerAdapter) error
}

func (s *Subscriber) declare(channel *amqp091.Channel, topic, queue string) (err error) {
	// The configuration's validation checks neither field, and a panic during a reconnect would kill the process.
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("the topology builder panicked: %v; check TopologyBuilder and QueueBind.GenerateRoutingKey", cause)
		}
	}()
	if builder, ok := s.config.TopologyBuilder.(topicBuilder); ok {
		return builder.BuildTopic(channel, topic, queue, s.logger)
	}
	return s.config.TopologyBuilder.BuildTopology(channel, queue, s.config.Exchange.GenerateName(topic), s.config, s.logger)
}

// Subscribe implements [message.Subscriber]. It declares the queue, and returns an error if RabbitMQ cannot be reached. After
// that, the subscription reconnects by itself, until ctx ends or the subscriber is closed.
//
// Two handlers of one topic need a queue each, or each would get only some of the messages. Subscribe logs an error if it finds
// that mistake in this process.
func (s *Subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	s.starting.Lock()
	defer s.starting.Unlock()
	if s.closing.Err() != nil {
		return nil, errors.New("amqpmessage: the subscriber is closed")
	}
	sub := &subscription{
		Subscriber: s,
		queue:      s.config.Queue.GenerateName(topic),
		topic:      topic,
		out:        make(chan *message.Message),
		own:        make(chan struct{}, 1),
	}
	sub.fields = watermill.LogFields{"topic": topic, "amqp_queue_name": sub.queue}
	consumer, err := sub.consume()
	if err != nil {
		return nil, fmt.Errorf("amqpmessage: subscribe to %q: %w", topic, err)
	}
	sub.checkBinding(ctx)
	announceCapacity(ctx, s, s.n)
	leave := sub.register(ctx)
	ctx, cancel := context.WithCancel(ctx)
	s.subscriptions.Go(func() {
		defer close(sub.out)
		defer leave()
		defer cancel()
		defer context.AfterFunc(s.closing, cancel)() //nolint:contextcheck // Close ends all subscriptions
		sub.run(ctx, consumer)
	})
	return sub.out, nil
}

// Close implements [message.Subscriber]. Messages that are not acked go back to their queues, even if the handler still has them.
func (s *Subscriber) Close() error {
	s.starting.Lock()
	defer s.starting.Unlock()
	s.cancel()
	s.subscriptions.Wait()
	return s.connection.close()
}
