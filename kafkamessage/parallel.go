package kafkamessage

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

// Subscriber is what [Parallel] returns. It is safe for concurrent use.
type Subscriber struct {
	config kafka.SubscriberConfig
	n      int
	// slots is unused if n is 1.
	slots  slots
	logger watermill.LoggerAdapter
	// original manages topics and consumes nothing.
	original *kafka.Subscriber

	closing context.Context //nolint:containedctx // ends with Close
	close   context.CancelFunc
	// mu guards the start of a subscription against Close.
	mu            sync.Mutex
	subscriptions sync.WaitGroup
}

// Parallel returns a subscriber that gives handlers up to n events at once, over all topics and partitions. Events with the same
// key stay in order. Events of a partition that have no key stay in order as well, so they are not faster than before.
//
// With n = 1, handlers get one event of each partition at a time, in the order of the partition. So does the subscriber of
// watermill-kafka.
//
// A topic leaves one of the n to each other topic, up to a quarter in all, so a slow topic does not stop them. If handlers are at the
// limit and finish nothing for three seconds, each partition without a running event goes on with one at a time.
//
// A pool of database connections needs one for each event, and one more. For a handler of idempotency.AddBatchHandler, n is the size of a
// batch instead, and the next events are delivered while one runs.
//
// Parallel takes the configuration of kafka.NewSubscriber, with these differences:
//   - ConsumerGroup is required.
//   - Consumer.Offsets.Initial must be sarama.OffsetOldest, which is the default here. OffsetNewest can lose events. To skip old
//     events, even in a group that has run with OffsetNewest, first run kafka-consumer-groups.sh --reset-offsets --to-current.
//   - Events of aborted transactions are skipped, and offsets are committed automatically, whatever the configuration says.
//   - The Unmarshaler may set the Key of an event that has none.
//   - A few more settings of Sarama are adapted. Parallel logs each one.
//
// Parallel opens nothing. The error names all mistakes in the arguments.
func Parallel(config kafka.SubscriberConfig, n int, logger watermill.LoggerAdapter) (*Subscriber, error) {
	if logger == nil {
		logger = watermill.NopLogger{}
	}
	config = withDefaults(config, logger)
	original, err := kafka.NewSubscriber(config, logger)
	if err := errors.Join(validate(config, n), err); err != nil {
		return nil, fmt.Errorf("kafkamessage: Parallel: %w", err)
	}
	s := &Subscriber{config: config, n: n, logger: logger, original: original}
	s.slots.taken, s.slots.reserved = make(chan struct{}, n), make(chan struct{}, n)
	s.closing, s.close = context.WithCancel(context.Background())
	return s, nil
}

// Subscribe implements [message.Subscriber]. It returns an error if Kafka cannot be reached. After that, the subscription
// reconnects by itself, until ctx ends or the subscriber is closed.
//
// Subscriptions to one topic in one consumer group share its events. If a process has two of them, Subscribe logs an error.
func (s *Subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Err() != nil {
		return nil, errors.New("kafkamessage: the subscriber is closed; make a new one")
	}
	if announce, ok := ctx.Value(capacityKey{}).(func(message.Subscriber, int)); ok && s.n > 1 {
		announce(s, s.n)
	}
	ctx, cancel := context.WithCancel(ctx)
	sub := &subscription{
		Subscriber: s, topic: topic, ctx: ctx, messages: make(chan *message.Message),
		seat: s.takeSeat(topic), decoder: decoder{unmarshaler: s.config.Unmarshaler}, ticket: make(chan struct{}, 1),
		logger: s.logger.With(watermill.LogFields{"provider": "kafka", "topic": topic, "consumer_group": s.config.ConsumerGroup}),
	}
	m, err := sub.connect()
	if err != nil {
		cancel()
		sub.seat.leave()
		return nil, fmt.Errorf("kafkamessage: subscribe to %q: %w", topic, err)
	}
	if sub.seat.number > 0 {
		sub.logger.Error("kafkamessage: two handlers read this topic in one consumer group, so each gets only a part of the events; "+
			"give each handler a subscriber with its own ConsumerGroup", nil, nil)
	}
	stop := context.AfterFunc(s.closing, cancel) //nolint:contextcheck // Close ends it as well
	s.subscriptions.Go(func() { s.slots.reserve(ctx) })
	s.subscriptions.Go(func() { //nolint:contextcheck // the subscription holds ctx
		defer stop()
		defer cancel()
		sub.run(m)
	})
	return sub.messages, nil
}

// Close implements [message.Subscriber]. It gives running handlers a second to finish, then it ends their contexts.
func (s *Subscriber) Close() error {
	s.mu.Lock()
	s.close()
	s.mu.Unlock()
	s.subscriptions.Wait()
	return s.original.Close()
}

// SubscribeInitialize implements [message.SubscribeInitializer]. It creates the topic with InitializeTopicDetails.
func (s *Subscriber) SubscribeInitialize(topic string) error {
	return s.original.SubscribeInitialize(topic)
}

// PartitionOffset returns the offset that the next event of each partition will have.
func (s *Subscriber) PartitionOffset(topic string) (kafka.PartitionOffset, error) {
	return s.original.PartitionOffset(topic)
}
