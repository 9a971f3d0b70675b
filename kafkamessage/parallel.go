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

// Subscriber is the [message.Subscriber] that [Parallel] returns. It is safe for concurrent use.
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

// Parallel returns a subscriber that delivers up to n events at once, across all its topics and partitions. Start with
// n = 16, and give your database pool at least n + 1 connections. For a batch handler, n is the batch size.
//
// Within a partition, events with the same record key are processed in order, and records without a key run one at a
// time. A failed event is retried after NackResendSleep. At first it blocks only its own key, but eventually the whole
// partition stops, so use package parking or a PoisonQueue.
//
// Parallel takes the same config as kafka.NewSubscriber, but requires a ConsumerGroup. If you set
// OverwriteSaramaConfig, its Consumer.Offsets.Initial must be sarama.OffsetOldest. Before you switch an existing group
// from OffsetNewest, [commit its offsets], or it will process old events from any partition that has no committed
// offset.
//
// Parallel doesn't connect to Kafka. If any arguments are invalid, it returns an error that lists all the problems.
//
// See the [subscriber reference] for the Sarama settings it overrides, memory use, rebalances and decoding errors.
//
// [commit its offsets]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/kafka.md#commit-the-offsets-first
// [subscriber reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/subscribers.md#kafka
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

// Subscribe implements [message.Subscriber]. It returns an error if Kafka is unreachable. Once subscribed, it
// reconnects automatically until ctx is canceled or the subscriber is closed.
//
// Handlers for different topics can share a subscriber. Two handlers for the same topic each need their own subscriber
// and ConsumerGroup, or they'll split the events between them. Subscribe logs an error if it detects this within the
// process.
func (s *Subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Err() != nil {
		return nil, errors.New("kafkamessage: the subscriber is closed; make a new one")
	}
	if announce, ok := ctx.Value(capacityKey{}).(capacityFunc); ok && s.n > 1 {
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
		noteMistake(ctx, sharedGroup)
		if ctx.Value(competesKey{}) == nil {
			sub.logger.Error("kafkamessage: two handlers read this topic in one consumer group, so each gets only a part of the events; "+
				"give each handler a subscriber with its own ConsumerGroup", nil, nil)
		}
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

// Close implements [message.Subscriber]. It gives running handlers one second to finish, then cancels their contexts.
// The idempotency middleware extends that to three seconds for protected handlers. An event that commits during the
// extra time is redelivered and skipped as a duplicate.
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

// PartitionOffset returns each partition's end offset, which is the offset its next event will get.
func (s *Subscriber) PartitionOffset(topic string) (kafka.PartitionOffset, error) {
	return s.original.PartitionOffset(topic)
}
