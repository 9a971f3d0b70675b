package amqpv3

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	amqp2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

// NewPublisher is like [amqpmessage.NewPublisher], but takes a watermill-amqp v3 config.
func NewPublisher(config amqp.Config) (message.Publisher, error) {
	return amqpmessage.NewPublisher(convert(config))
}

// NewPublisherWithLogger is like [amqpmessage.NewPublisherWithLogger], but takes a watermill-amqp v3 config.
func NewPublisherWithLogger(config amqp.Config, logger watermill.LoggerAdapter) (message.Publisher, error) {
	return amqpmessage.NewPublisherWithLogger(convert(config), logger)
}

// ParallelByKey is like [amqpmessage.ParallelByKey], but takes a watermill-amqp v3 config and binds queues the way v3
// does.
//
// With this subscriber, [amqp.IsMessageRedelivered] reports only redeliveries by RabbitMQ. A retry after a nack doesn't
// count, because the message never leaves the subscriber. If you use [amqpmessage.Marshaler], a replayed dead letter
// doesn't count either.
func ParallelByKey(config amqp.Config, n int, key func(*message.Message) string, logger watermill.LoggerAdapter) (*amqpmessage.Subscriber, error) {
	return amqpmessage.ParallelByKey(convert(config), n, key, logger)
}

// convert copies the fields that amqpmessage reads. The topology builder gets the original with all others.
func convert(c amqp.Config) amqp2.Config {
	converted := amqp2.Config{
		Connection: amqp2.ConnectionConfig{
			AmqpURI: c.Connection.AmqpURI, TLSConfig: c.Connection.TLSConfig, AmqpConfig: c.Connection.AmqpConfig,
			Reconnect: (*amqp2.ReconnectConfig)(c.Connection.Reconnect),
		},
		Exchange: amqp2.ExchangeConfig{GenerateName: c.Exchange.GenerateName, Type: c.Exchange.Type},
		Queue: amqp2.QueueConfig{
			GenerateName: amqp2.QueueNameGenerator(c.Queue.GenerateName),
			Durable:      c.Queue.Durable, AutoDelete: c.Queue.AutoDelete, Exclusive: c.Queue.Exclusive, Arguments: c.Queue.Arguments,
		},
		Publish: amqp2.PublishConfig{
			GenerateRoutingKey: c.Publish.GenerateRoutingKey, ChannelPoolSize: c.Publish.ChannelPoolSize,
			Immediate: c.Publish.Immediate, Transactional: c.Publish.Transactional,
		},
		Consume: amqp2.ConsumeConfig{
			NoRequeueOnNack: c.Consume.NoRequeueOnNack, Consumer: c.Consume.Consumer, Exclusive: c.Consume.Exclusive,
			NoLocal: c.Consume.NoLocal, NoWait: c.Consume.NoWait, Qos: amqp2.QosConfig(c.Consume.Qos), Arguments: c.Consume.Arguments,
		},
	}
	if c.Marshaler != nil {
		converted.Marshaler = marshaler{c.Marshaler}
	}
	if c.TopologyBuilder != nil {
		converted.TopologyBuilder = topology{config: c}
	}
	return converted
}

// marshaler marks redeliveries, as the subscriber of version 3 does.
type marshaler struct{ amqp.Marshaler }

// Unmarshal implements [amqp2.Marshaler].
func (m marshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	msg, err := m.Marshaler.Unmarshal(delivery)
	if _, isDefault := m.Marshaler.(amqp.DefaultMarshaler); isDefault && err != nil {
		return nil, fmt.Errorf("%w: %w", amqpmessage.ErrMalformed, err)
	}
	if err == nil && delivery.Redelivered {
		msg.Metadata.Set(amqp.MetadataRedeliveredKey, "true")
	}
	return msg, err
}

// topology calls the builder of version 3.
type topology struct {
	// The embedded builder is nil, because amqpmessage calls BuildTopic in place of BuildTopology.
	amqp2.TopologyBuilder
	config amqp.Config
}

// BuildTopic declares and binds the queue of a topic.
func (t topology) BuildTopic(channel *amqp091.Channel, topic, queue string, logger watermill.LoggerAdapter) error {
	params := amqp.BuildTopologyParams{
		Topic: topic, QueueName: queue, ExchangeName: t.config.Exchange.GenerateName(topic), RoutingKey: t.config.QueueBind.GenerateRoutingKey(topic),
	}
	return t.config.TopologyBuilder.BuildTopology(channel, params, t.config, logger)
}

// ExchangeDeclare implements [amqp2.TopologyBuilder].
func (t topology) ExchangeDeclare(channel *amqp091.Channel, name string, _ amqp2.Config) error {
	return t.config.TopologyBuilder.ExchangeDeclare(channel, name, t.config)
}
