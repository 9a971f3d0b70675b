package amqpmessage

import (
	"errors"
	"hash/crc32"
	"sync"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// maxUnconfirmed limits the messages on one channel. A channel that waits for a queue stops RabbitMQ
// from reading the whole connection once it's 200 messages behind.
const maxUnconfirmed = 128

var errNacked = errors.New("RabbitMQ rejected the message, although other queues may have stored it; " +
	"check whether a destination queue is full")

// errLookalike means that a message wasn't sent, because another on the channel has the same [identity].
var errLookalike = errors.New("the channel is carrying a message that looks the same")

// destination is where a message is published to.
type destination struct {
	exchange, routingKey string
}

// identity tells a channel's messages apart, since RabbitMQ doesn't say which publish a returned message
// came from. It leaves out the other headers, which the broker may change.
type identity struct {
	uuid, messageID string
	checksum        uint32
}

func identify(headers amqp091.Table, messageID string, body []byte) identity {
	uuid, _ := headers[uuidHeader].(string)
	return identity{uuid: uuid, messageID: messageID, checksum: crc32.ChecksumIEEE(body)}
}

// confirmChannel is an AMQP channel with publisher confirms enabled. It can carry up to maxUnconfirmed
// messages at a time, if they have the same destination.
type confirmChannel struct {
	*amqp091.Channel

	// users belongs to the [channelPool].
	users int

	// mu guards the fields below, and receiving from the two channels.
	mu          sync.Mutex
	returns     chan amqp091.Return
	closeErrors chan *amqp091.Error
	closeErr    error

	// isReturned has an entry for each message that's waiting for its confirmation.
	isReturned map[identity]bool
}

func openConfirmChannel(conn *connection) (*confirmChannel, error) {
	channel, err := conn.openChannel()
	if err != nil {
		return nil, err
	}
	if err := channel.Confirm(false /* noWait */); err != nil {
		_ = channel.Close()
		return nil, err
	}

	return &confirmChannel{
		Channel:     channel,
		returns:     channel.NotifyReturn(make(chan amqp091.Return, maxUnconfirmed)),
		closeErrors: channel.NotifyClose(make(chan *amqp091.Error, 1)),
		isReturned:  make(map[identity]bool),
	}, nil
}

// publishAndConfirm publishes a message, and returns nil once RabbitMQ has stored it in a queue.
func (c *confirmChannel) publishAndConfirm(to destination, publishing *amqp091.Publishing) error {
	const (
		mandatory = true // Return an unroutable message instead of dropping it.
		immediate = false
	)

	id := identify(publishing.Headers, publishing.MessageId, publishing.Body)
	if !c.add(id) {
		return errLookalike
	}

	confirmation, err := c.PublishWithDeferredConfirm(to.exchange, to.routingKey, mandatory, immediate, *publishing)
	isConfirmed := err == nil && confirmation.Wait()

	c.mu.Lock()
	defer c.mu.Unlock()
	defer delete(c.isReturned, id)

	// RabbitMQ confirms unroutable messages too, but it returns them first, so there's no need to
	// wait here.
	c.collectReturnsLocked()

	switch {
	case isConfirmed && c.isReturned[id]:
		return newUnroutedError(to.exchange, to.routingKey)
	case isConfirmed:
		return nil
	case c.IsClosed():
		return c.closeCauseLocked()
	case err != nil:
		return err
	default:
		return errNacked
	}
}

// add registers a message, unless its identity is taken.
func (c *confirmChannel) add(id identity) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	if _, isTaken := c.isReturned[id]; isTaken {
		return false
	}
	c.isReturned[id] = false
	return true
}

// collectReturnsLocked marks the messages that RabbitMQ has returned.
func (c *confirmChannel) collectReturnsLocked() {
	for len(c.returns) > 0 {
		returned := <-c.returns

		id := identify(returned.Headers, returned.MessageId, returned.Body)
		if _, isKnown := c.isReturned[id]; isKnown {
			c.isReturned[id] = true
			continue
		}

		// A plugin or proxy has changed the message, so it could be any of them.
		for suspect := range c.isReturned {
			c.isReturned[suspect] = true
		}
	}
}

// closeCauseLocked returns the error that has closed the channel.
func (c *confirmChannel) closeCauseLocked() error {
	if c.closeErr == nil {
		c.closeErr = amqp091.ErrClosed
		if err := <-c.closeErrors; err != nil {
			c.closeErr = err
		}
	}
	return c.closeErr
}
