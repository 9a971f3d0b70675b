package amqpv3

import (
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	amqp2 "github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
)

// Config configures [NewPubSub]. Its Marshaler can be any marshaler for watermill-amqp v3.
type Config = amqpmessage.Config

// NewPubSub is like [amqpmessage.NewPubSub], and uses the same exchanges and queues. It also marks
// redelivered messages for [amqp.IsMessageRedelivered], as [ParallelByKey] does.
func NewPubSub(config Config) (message.Publisher, message.Subscriber, error) {
	if config.Marshaler == nil {
		config.Marshaler = amqpmessage.Marshaler{}
	}
	config.Marshaler = marshaler{Marshaler: config.Marshaler}
	return amqpmessage.NewPubSub(config)
}

// NewPublisher is like [amqpmessage.NewPublisher], but takes a watermill-amqp v3 config.
func NewPublisher(config amqp.Config) (message.Publisher, error) {
	return amqpmessage.NewPublisher(convert(config))
}

// NewPublisherWithLogger is like [amqpmessage.NewPublisherWithLogger], but takes a watermill-amqp
// v3 config.
func NewPublisherWithLogger(config amqp.Config, logger watermill.LoggerAdapter) (message.Publisher, error) {
	return amqpmessage.NewPublisherWithLogger(convert(config), logger)
}

// ParallelByKey is like [amqpmessage.ParallelByKey], but takes a watermill-amqp v3 config and binds
// queues the way v3 does.
//
// With this subscriber, [amqp.IsMessageRedelivered] reports only redeliveries by RabbitMQ. A retry
// after a nack doesn't count, because the message never leaves the subscriber. If you use
// [amqpmessage.Marshaler], a replayed dead letter doesn't count either.
func ParallelByKey(
	config amqp.Config,
	n int,
	key func(*message.Message) string,
	logger watermill.LoggerAdapter,
) (*amqpmessage.Subscriber, error) {
	return amqpmessage.ParallelByKey(convert(config), n, key, logger)
}

// convert translates a v3 config to v2. It copies only the fields that amqpmessage reads, since the
// topology builder gets the rest from the original config.
func convert(config amqp.Config) amqp2.Config {
	converted := amqp2.Config{
		Connection: amqp2.ConnectionConfig{
			AmqpURI:    config.Connection.AmqpURI,
			TLSConfig:  config.Connection.TLSConfig,
			AmqpConfig: config.Connection.AmqpConfig,
			Reconnect:  (*amqp2.ReconnectConfig)(config.Connection.Reconnect),
		},
		Exchange: amqp2.ExchangeConfig{
			GenerateName: config.Exchange.GenerateName,
			Type:         config.Exchange.Type,
		},
		Queue: amqp2.QueueConfig{
			GenerateName: amqp2.QueueNameGenerator(config.Queue.GenerateName),
			Durable:      config.Queue.Durable,
			AutoDelete:   config.Queue.AutoDelete,
			Exclusive:    config.Queue.Exclusive,
			Arguments:    config.Queue.Arguments,
		},
		Publish: amqp2.PublishConfig{
			GenerateRoutingKey: config.Publish.GenerateRoutingKey,
			ChannelPoolSize:    config.Publish.ChannelPoolSize,
			Immediate:          config.Publish.Immediate,
			Transactional:      config.Publish.Transactional,
		},
		Consume: amqp2.ConsumeConfig{
			NoRequeueOnNack: config.Consume.NoRequeueOnNack,
			Consumer:        config.Consume.Consumer,
			Exclusive:       config.Consume.Exclusive,
			NoLocal:         config.Consume.NoLocal,
			NoWait:          config.Consume.NoWait,
			Qos:             amqp2.QosConfig(config.Consume.Qos),
			Arguments:       config.Consume.Arguments,
		},
	}

	// Don't wrap nil values, or amqpmessage couldn't tell that they're missing.
	if config.Marshaler != nil {
		converted.Marshaler = marshaler{Marshaler: config.Marshaler}
	}
	if config.TopologyBuilder != nil {
		converted.TopologyBuilder = topologyBuilder{config: config}
	}
	return converted
}

// marshaler adapts a v3 marshaler. It marks redelivered messages the way v3's subscriber does.
type marshaler struct {
	amqp.Marshaler
}

// Unmarshal implements [amqp2.Marshaler].
func (m marshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	msg, err := m.Marshaler.Unmarshal(delivery)
	if err != nil {
		// DefaultMarshaler's errors aren't worth retrying, but amqpmessage only recognizes the v2
		// type.
		if _, isDefault := m.Marshaler.(amqp.DefaultMarshaler); isDefault {
			return nil, fmt.Errorf("%w: %w", amqpmessage.ErrMalformed, err)
		}
		return nil, err
	}

	if delivery.Redelivered {
		msg.Metadata.Set(amqp.MetadataRedeliveredKey, "true")
	}
	return msg, nil
}

// topologyBuilder adapts the topology builder in a v3 config.
type topologyBuilder struct {
	config amqp.Config
}

// BuildTopic declares and binds a topic's queue. amqpmessage finds it through a type assertion.
func (t topologyBuilder) BuildTopic(
	channel *amqp091.Channel,
	topic, queue string,
	logger watermill.LoggerAdapter,
) error {
	params := amqp.BuildTopologyParams{
		Topic:        topic,
		QueueName:    queue,
		ExchangeName: t.config.Exchange.GenerateName(topic),
		RoutingKey:   t.config.QueueBind.GenerateRoutingKey(topic),
	}
	return t.config.TopologyBuilder.BuildTopology(channel, params, t.config, logger)
}

// BuildTopology implements [amqp2.TopologyBuilder]. It always fails, because v3 needs the topic to
// bind a queue. amqpmessage calls BuildTopic instead.
func (topologyBuilder) BuildTopology(*amqp091.Channel, string, string, amqp2.Config, watermill.LoggerAdapter) error {
	return errors.New("amqpv3: BuildTopology can't bind a queue without knowing its topic; call BuildTopic instead")
}

// ExchangeDeclare implements [amqp2.TopologyBuilder].
func (t topologyBuilder) ExchangeDeclare(channel *amqp091.Channel, name string, _ amqp2.Config) error {
	return t.config.TopologyBuilder.ExchangeDeclare(channel, name, t.config)
}
