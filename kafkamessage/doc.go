// Package kafkamessage provides a Kafka subscriber that processes each partition's events
// concurrently while keeping related events in order. Use it when one event per partition at a time
// is too slow. [Parallel] replaces kafka.NewSubscriber from watermill-kafka v3:
//
//	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
//		Brokers:       brokers,
//		Unmarshaler:   kafka.DefaultMarshaler{},
//		ConsumerGroup: "shipping",
//	}, 16, logger)
//
// Your handlers now receive up to 16 events at once. The record key is the ordering key, so events
// that share one are still processed in order. A new consumer group starts from the oldest event in
// the topic.
//
// Parallel is useful even if you don't need concurrency, because it avoids two problems with
// watermill-kafka's subscriber: the default offset skips events, and one slow or failing handler
// can stall the whole consumer group during a rebalance.
//
// Kafka still redelivers events after a crash or rebalance, so protect your handlers with the
// idempotency middleware. See the [concurrency guide] for more.
//
// This package is a separate module, so services that use other brokers don't depend on a Kafka
// client.
//
// [concurrency guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/parallel.md
package kafkamessage
