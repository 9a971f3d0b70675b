// Package kafkamessage has a Kafka subscriber that processes several events of a partition at once, and keeps related events in
// order. It is optional, and you need it if one event of a partition at a time is too slow. Use it in place of kafka.NewSubscriber
// of watermill-kafka version 3:
//
//	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
//		Brokers:       brokers,
//		Unmarshaler:   kafka.DefaultMarshaler{},
//		ConsumerGroup: "shipping",
//	}, 16, logger)
//
// Handlers then get up to 16 events at once. The key of the Kafka record is the ordering key, so events that share it are
// processed one after the other. A new consumer group begins with the oldest event of the topic. [Parallel] describes the
// settings, the limits and what happens in a rebalance.
//
// Parallel also avoids two faults of watermill-kafka's subscriber, so it helps even with one event at a time. That subscriber skips
// events with its default offset, and in a rebalance one failing or slow handler stops its whole consumer group.
//
// After a crash or a rebalance, Kafka redelivers events that the handler has already processed. Install the middleware of
// package idempotency to skip them.
//
// The package is a module of its own, so that services on other brokers do not download a Kafka client.
package kafkamessage
