// Package amqpv3 makes the publisher and the subscriber of package amqpmessage from a configuration of watermill-amqp version
// 3. You need it only if your service imports that version.
//
//	config := amqp.NewDurableTopicConfig(url, "events", "shipping")
//	config.Marshaler = amqpmessage.Marshaler{}
//	publisher, err := amqpv3.NewPublisher(config)
//	subscriber, err := amqpv3.ParallelByKey(config, 10, orderID, logger)
//
// They behave as [amqpmessage.NewPublisher] and [amqpmessage.ParallelByKey] describe. The rest of package amqpmessage works
// with both versions.
//
// Do not copy your settings into a configuration of version 2 instead. That version makes the routing key of a binding from the
// queue's name and not from the topic, so the queue may get no messages.
package amqpv3
