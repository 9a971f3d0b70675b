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

// Parallel returns a subscriber that gives handlers up to n events at once. It takes the configuration of kafka.NewSubscriber,
// in which ConsumerGroup is required. Parallel opens no connection. Its error names all mistakes in the arguments.
//
// Begin with n = 16. Each running event needs a database connection, so give your pool at least n + 1.
//
// # Order
//
// The key of the Kafka record is the ordering key. Events of a partition with the same ordering key are processed one after the
// other, and all others can overtake them. If the handler fails, it gets the event again after NackResendSleep.
// Only a handler of idempotency.AddOrderedBatchHandler gets several events of one ordering key at once, in their order.
//
// The records of a partition that have no key count as one ordering key, so they run one at a time. The subscriber logs the
// first such record. If you cannot change the producer, let your Unmarshaler set the field Key of these records.
//
// With n = 1, handlers get one event of each partition at a time, in the order of the partition. The subscriber of
// watermill-kafka does the same.
//
// # How topics and partitions share n
//
// The number n counts for all topics and partitions of the subscriber together, so choose more than the number of partitions.
// Two rules keep slow handlers from stopping all others:
//
//   - Each topic leaves room for one event of each other topic. At most a quarter of n is reserved in this way.
//   - If n events are running and none finishes for three seconds, each partition without a running event continues with one
//     event at a time. These events come on top of n, and need further database connections.
//
// For a handler of idempotency.AddBatchHandler, n is the size of a batch. The subscriber delivers the next events while a batch
// runs.
//
// With package shards, an event that waits for the database of its shard does not count toward n, so other shards continue. Each
// partition allows 100 × n such events on top of the limit for events in progress below.
//
// # Settings that differ from kafka.NewSubscriber
//
// Without OverwriteSaramaConfig, Parallel uses the protocol of Kafka 2.1, which is the oldest that Kafka 4 supports. It reads a
// partition from its oldest event if the group has no offset for it.
//
// If you pass your own Sarama configuration, set Consumer.Offsets.Initial to sarama.OffsetOldest. Parallel refuses
// OffsetNewest, because a group would then skip the events that arrive before its first commit.
//
// A group that has run with OffsetNewest has no offsets for its quiet partitions, so it would now get their old events. To skip
// old events, stop the group and run kafka-consumer-groups.sh --reset-offsets --to-current before the first start.
//
// Parallel changes these settings in a copy of your configuration, and logs the changes:
//
//   - Consumer.IsolationLevel is always ReadCommitted, so that events of aborted transactions have no effect. An idle consumer
//     commits past these events and past transaction markers, so its lag reaches 0.
//   - Consumer.Offsets.AutoCommit.Enable is always true. Only finished events are committed.
//   - Consumer.Return.Errors is always true, so that the subscriber can log the errors.
//   - Consumer.Fetch.Max is always 0, because Sarama skips an event if a broker sends only the part that fits.
//   - MetricRegistry is a new registry if it is nil.
//   - Consumer.Group.InstanceId gets the topic and a number appended, because each subscription is a member of its own. For
//     example, pod-1 becomes pod-1.orders.0. When you switch to these IDs, partitions wait once for
//     Consumer.Group.Session.Timeout.
//   - A cooperative strategy in Consumer.Group.Rebalance gives up all partitions in a rebalance, as the other strategies do.
//     Otherwise, partitions could not move while handlers are busy.
//   - Metadata.RefreshFrequency is 20 seconds if you have left it at Sarama's default, so that new partitions are read within a
//     minute. On a large cluster, turn off Metadata.Full to keep these requests small.
//   - ChannelBufferSize is 16 if you have left it at Sarama's default, to save memory.
//
// All other settings work as with kafka.NewSubscriber. So do a Tracer, kafka.MessageKeyFromCtx and the similar functions for
// partition, offset and timestamp.
//
// # Memory
//
// With a backlog, each partition keeps these in memory:
//
//   - One fetch of Consumer.Fetch.Default, which is 1 MiB before decompression, and ChannelBufferSize events.
//   - Up to 4 MiB of events in progress, or n + 1 events if those are larger.
//   - Up to 4 MiB of events that wait for an earlier one with the same ordering key.
//
// # When a partition stops
//
// An event that hangs or keeps failing blocks its ordering key, while the other events of its partition continue. The partition
// stops reading when it reaches a limit for memory, or one of these:
//
//   - 4 × n events are in progress, or n + 96 if that is fewer. An event that pauses between two attempts is in progress.
//   - The partition has read 10,000 events, or 20,000 offsets, from the first unfinished event on. That bounds how much Kafka
//     redelivers after a crash.
//   - The first unfinished event has been the first for an hour. Later events may be redelivered, and their claims must not
//     have expired by then.
//
// Each minute, the subscriber logs an error with the offset of that event. Package parking or a PoisonQueue removes events that
// keep failing, so that the partition continues.
//
// # Crashes and rebalances
//
// The subscriber commits the offset of the first unfinished event, by default each second. The metadata of the commit lists the
// finished events behind that one, so the next owner of the partition skips them. The list needs Kafka's default
// offset.metadata.max.bytes of 4096. If Kafka refuses it, the subscriber logs an error and commits only offsets.
//
// After a crash, Kafka waits for Consumer.Group.Session.Timeout, by default 10 seconds, and then gives the partitions to
// another consumer. That consumer gets the events that were not finished at the last commit, and the middleware skips those
// that have a claim. An event that became a dead letter since that commit has no claim. It runs again, perhaps after a later
// event of its ordering key. The same holds if the last commit before a rebalance does not reach Kafka.
//
// A rebalance waits only a second for running handlers, so partitions move within seconds. Once it has begun, the middleware
// starts no handler, and leaves events that wait for a batch or a retry to the next owner. A handler that is still running may
// continue for Consumer.Group.Rebalance.Timeout, by default 60 seconds, and then its context ends. The next owner gets the same
// event meanwhile, and its middleware waits for the result of the first handler's transaction.
//
// If Kafka has expelled the consumer, for example after its machine was paused, the contexts of its handlers end at once.
//
// # Events that cannot be decoded
//
// An Unmarshaler can fail because the event is broken, or because a service such as a schema registry is down. The subscriber
// therefore tries again each second, while later events with the same ordering key wait. If the record has no key, all later
// events of its partition wait, because the Unmarshaler might have set one.
//
// The first of these cases that fits decides when the subscriber gives up:
//
//   - The Unmarshaler returns no message, or an error that wraps [ErrMalformed]. The subscriber gives up at once.
//   - It returns a [net.Error], or it now fails on an event that it has decoded before. That looks like an outage, so the
//     subscriber tries for 15 minutes.
//   - It panics, or fails on a tombstone, which is a record without a value. The subscriber gives up at once.
//   - It has failed on several events and decoded none, as after a start during an outage. The subscriber tries for 15 minutes.
//   - It returns any other error. The subscriber tries for a minute.
//
// The subscriber then delivers the undecoded value, with the error in the metadata idempotency_unreadable. The middleware
// refuses such a message without calling the handler, so it is parked or becomes a dead letter. See [DeadLetterMarshaler] for
// how to replay it. To process tombstones, let the Unmarshaler return a message with an event ID for them.
//
// # Deleted events and topics
//
// If the topic's retention deletes events before they are processed, the subscriber logs an error and continues with the oldest
// event. The number in that line counts offsets, so it includes transaction markers and compacted events.
//
// If a topic is deleted and created again, the subscriber reads the new one from its beginning. It compares the topic's ID each
// second, so within that second it can deliver later events of the new topic first. Kafka before 2.8 has no topic IDs, so stop
// the consumers there before you delete a topic.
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
// Handlers of different topics can share a subscriber. Two handlers of one topic need a subscriber each, with its own
// ConsumerGroup, or each would get only some of the events. Subscribe logs an error if it finds that mistake in this process.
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

// Close implements [message.Subscriber]. It gives running handlers a second to finish, then it ends their contexts.
// The idempotency middleware lets its handlers go on for three seconds in all. If one commits that late, its redelivery is a duplicate.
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
