package amqpmessage

import (
	"cmp"
	"fmt"
	"maps"
	"sync"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

// connection connects when it is needed, and again after RabbitMQ was away.
type connection struct {
	config amqp.ConnectionConfig
	// properties is a copy, because the client writes to it in each handshake. Other connections may do that to the user's map at any time.
	properties amqp091.Table

	mu   sync.Mutex
	open *amqp091.Connection
}

func newConnection(config amqp.ConnectionConfig) *connection {
	c := &connection{config: config}
	if config.AmqpConfig != nil {
		c.properties = maps.Clone(config.AmqpConfig.Properties)
	}
	return c
}

func (c *connection) channel() (*amqp091.Channel, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil || c.open.IsClosed() {
		var config amqp091.Config
		if c.config.AmqpConfig != nil {
			config = *c.config.AmqpConfig
		}
		config.Properties = c.properties
		// The client writes the server's name to the TLS configuration.
		config.TLSClientConfig = cmp.Or(c.config.TLSConfig, config.TLSClientConfig).Clone()
		// The client's recovery numbers the deliveries of a channel anew, so a late ack would remove another message.
		config.Recovery = nil
		open, err := amqp091.DialConfig(c.config.AmqpURI, config)
		if err != nil {
			return nil, err
		}
		c.open = open
	}
	return c.open.Channel()
}

// inspect returns how many messages and consumers a queue has, or zeros if RabbitMQ refuses. It uses its own channel, because a
// refusal closes that.
func (c *connection) inspect(queue string) amqp091.Queue {
	channel, err := c.channel()
	if err != nil {
		return amqp091.Queue{}
	}
	state, _ := channel.QueueDeclarePassive(queue, false, false, false, false, nil)
	_ = channel.Close()
	return state
}

// isAtLeast reports whether the server has this version or a newer one.
func (c *connection) isAtLeast(major, minor int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	var hasMajor, hasMinor int
	_, _ = fmt.Sscanf(text(c.open.Properties["version"]), "%d.%d", &hasMajor, &hasMinor)
	return hasMajor > major || hasMajor == major && hasMinor >= minor
}

func (c *connection) close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil || c.open.IsClosed() {
		return nil
	}
	return c.open.Close()
}
