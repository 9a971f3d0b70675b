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

// ParallelByKey returns a subscriber that delivers up to n messages at once, plus one for every topic after the first.
// For a batch handler, n is the batch size. Give your database pool one connection per concurrent message, plus a
// spare. ParallelByKey takes the same config as amqp.NewSubscriber, and doesn't connect until you use the subscriber.
//
// key returns a message's ordering key, such as an order ID. Messages with the same ordering key, including "", are
// processed in order. If order doesn't matter, return the message's UUID.
//
// RabbitMQ preserves order only while a queue has one consumer, and a rolling deployment has two, so declare the queue
// with x-single-active-consumer. A consumer timeout can also reorder messages, so set x-consumer-timeout in
// Consume.Arguments to cover your longest outage.
//
// By default, a failed message is retried every 100 ms without returning to the queue, so the queue's delivery limit
// never stops the retries. Use package parking or a PoisonQueue, or a failing message can eventually block the whole
// queue.
//
// See the [subscriber reference] for ignored settings, prefetching, crashes and decoding errors.
//
// [subscriber reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/subscribers.md#rabbitmq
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

// SubscribeInitialize implements [message.SubscribeInitializer]. It declares the topic's queue, and its exchange if
// there is one. Subscribe does this too, so you only need it for queues that your service publishes to but doesn't
// consume.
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

// Subscribe implements [message.Subscriber]. It declares the queue, and returns an error if RabbitMQ is unreachable.
// Once subscribed, it reconnects automatically until ctx is canceled or the subscriber is closed.
//
// Two handlers for the same topic each need their own queue, or they'll split the messages between them. Subscribe logs
// an error if it detects this within the process.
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

// Close implements [message.Subscriber]. Unacked messages go back to their queues, even if a handler is still
// processing them.
func (s *Subscriber) Close() error {
	s.starting.Lock()
	defer s.starting.Unlock()
	s.cancel()
	s.subscriptions.Wait()
	return s.connection.close()
}
