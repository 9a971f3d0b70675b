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

// ParallelByKey returns a subscriber that gives handlers up to n messages at once, and one more for each further topic. Messages
// with the same key stay in order. So do those whose key is empty. If you need no order, return the UUID of the message.
//
// If a message fails, the handler gets it again after a pause, while messages with other keys go on. The queue's delivery limit
// does not count that, so add a PoisonQueue. After a crash or a lost connection, RabbitMQ redelivers messages that the handler has
// processed, so it must be idempotent.
//
// The order holds for one consumer of a queue. A rolling deployment has two, so declare the queue with
// x-single-active-consumer. A pool of database connections needs one for each message that handlers have, and one more. For a
// handler of idempotency.AddBatchHandler, n is the size of a batch instead, and the next messages are delivered while one runs.
//
// If the marshaler fails, it gets the message again for a minute, or for 15 if it seems to be down. Meanwhile, key is also called with
// messages that have only their headers, to find those that must wait. After that, the message goes to the queue's dead-letter
// exchange, if there is one.
//
// ParallelByKey takes the configuration of amqp.NewSubscriber, and logs the settings that it ignores. It opens nothing.
func ParallelByKey(config amqp.Config, n int, key func(*message.Message) string, logger watermill.LoggerAdapter) (*Subscriber, error) {
	err := config.ValidateSubscriber()
	if n < 1 {
		err = errors.Join(err, fmt.Errorf("%d messages at once; use 1 or more", n))
	}
	if key == nil {
		err = errors.Join(err, errors.New("the key function is nil"))
	}
	if err != nil {
		return nil, fmt.Errorf("amqpmessage: ParallelByKey: %w", err)
	}
	if logger == nil {
		logger = watermill.NopLogger{}
	}
	logSubscriberSettings(config, logger)
	s := &Subscriber{
		config: config, key: key, n: n, shared: make(chan struct{}, n-1), logger: logger, connection: connection{config: config.Connection},
		standbyPause: standbyPause,
	}
	s.closing, s.cancel = context.WithCancel(context.Background())
	return s, nil
}

// Subscriber is what [ParallelByKey] returns. It is safe for concurrent use.
type Subscriber struct {
	config amqp.Config
	key    func(*message.Message) string
	n      int
	// shared has an element for each message that a handler has beside its first.
	shared     chan struct{}
	logger     watermill.LoggerAdapter
	connection connection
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

func (s *Subscriber) declare(channel *amqp091.Channel, topic, queue string) error {
	if builder, ok := s.config.TopologyBuilder.(topicBuilder); ok {
		return builder.BuildTopic(channel, topic, queue, s.logger)
	}
	return s.config.TopologyBuilder.BuildTopology(channel, queue, s.config.Exchange.GenerateName(topic), s.config, s.logger)
}

// Subscribe implements [message.Subscriber]. Subscriptions to one queue share its messages, so a second one in this process is
// logged as an error.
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
	sub.checkBinding()
	announceCapacity(ctx, s, s.n)
	leave := sub.register()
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
