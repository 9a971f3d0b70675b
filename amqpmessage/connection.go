package amqpmessage

import (
	"cmp"
	"fmt"
	"maps"
	"sync"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp091 "github.com/rabbitmq/amqp091-go"
)

// connection is a RabbitMQ connection that's dialed on first use, and redialed on the next use
// after it's lost. It's safe for concurrent use.
type connection struct {
	config amqp.ConnectionConfig

	// properties is a copy of the user's client properties. amqp091 writes to the map during each
	// handshake, so sharing it with the user's other connections would be a data race.
	properties amqp091.Table

	// mu guards conn, which is nil until a dial has succeeded.
	mu   sync.Mutex
	conn *amqp091.Connection
}

func newConnection(config amqp.ConnectionConfig) *connection {
	c := &connection{config: config}
	if config.AmqpConfig != nil {
		c.properties = maps.Clone(config.AmqpConfig.Properties)
	}
	return c
}

// openChannel opens a new channel, connecting first if necessary.
func (c *connection) openChannel() (*amqp091.Channel, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.conn == nil || c.conn.IsClosed() {
		conn, err := amqp091.DialConfig(c.config.AmqpURI, c.dialConfig())
		if err != nil {
			return nil, err
		}
		c.conn = conn
	}

	return c.conn.Channel()
}

// inspectQueue returns a queue's message and consumer counts. It uses a separate channel, because
// RabbitMQ closes the channel when it refuses a request.
func (c *connection) inspectQueue(name string) (amqp091.Queue, error) {
	channel, err := c.openChannel()
	if err != nil {
		return amqp091.Queue{}, err
	}
	defer func() { _ = channel.Close() }()

	return declarePassive(channel, name)
}

// serverIsAtLeast reports whether RabbitMQ's version is major.minor or newer. Call it only after
// openChannel has succeeded.
func (c *connection) serverIsAtLeast(major, minor int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Any part of the version that can't be parsed counts as zero.
	var serverMajor, serverMinor int
	_, _ = fmt.Sscanf(formatValue(c.conn.Properties["version"]), "%d.%d", &serverMajor, &serverMinor)

	if serverMajor != major {
		return serverMajor > major
	}
	return serverMinor >= minor
}

func (c *connection) close() error {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.conn == nil || c.conn.IsClosed() {
		return nil
	}
	return c.conn.Close()
}

func (c *connection) dialConfig() amqp091.Config {
	var config amqp091.Config
	if c.config.AmqpConfig != nil {
		config = *c.config.AmqpConfig
	}
	config.Properties = c.properties

	// Clone the user's TLS config, because amqp091 writes the server's name to it.
	config.TLSClientConfig = cmp.Or(c.config.TLSConfig, config.TLSClientConfig).Clone()

	// amqp091's automatic recovery restarts a channel's delivery tags, so a late ack would remove
	// the wrong message.
	config.Recovery = nil

	return config
}

// declarePassive looks up an existing queue without changing it.
func declarePassive(channel *amqp091.Channel, queue string) (amqp091.Queue, error) {
	return channel.QueueDeclarePassive(
		queue,
		false, // durable
		false, // autoDelete
		false, // exclusive
		false, // noWait
		nil,   // args
	)
}
