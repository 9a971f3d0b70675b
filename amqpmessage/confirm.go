package amqpmessage

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"sync"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// maxUnconfirmed limits the messages on one channel. A channel that waits for a queue stops RabbitMQ
// from reading the whole connection once it's 200 messages behind.
const maxUnconfirmed = 128

var errNacked = errors.New("RabbitMQ rejected the message, although other queues may have stored it; " +
	"check whether a destination queue is full")

// destination is where a message is published to.
type destination struct {
	exchange, routingKey string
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
	isReturned map[*amqp091.Publishing]bool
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
		isReturned:  make(map[*amqp091.Publishing]bool),
	}, nil
}

// publishAndConfirm publishes a message, and returns nil once RabbitMQ has stored it in a queue.
func (c *confirmChannel) publishAndConfirm(to destination, publishing *amqp091.Publishing) error {
	const (
		mandatory = true // Return an unroutable message instead of dropping it.
		immediate = false
	)

	c.mu.Lock()
	c.isReturned[publishing] = false
	c.mu.Unlock()

	confirmation, err := c.PublishWithDeferredConfirm(to.exchange, to.routingKey, mandatory, immediate, *publishing)
	isConfirmed := err == nil && confirmation.Wait()

	c.mu.Lock()
	defer c.mu.Unlock()
	defer delete(c.isReturned, publishing)

	// RabbitMQ confirms unroutable messages too, but it returns them first, so there's no need to
	// wait here.
	c.collectReturnsLocked()

	switch {
	case isConfirmed && c.isReturned[publishing]:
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

// collectReturnsLocked marks the messages that RabbitMQ has returned. A return doesn't say which
// publish it came from, so it counts for every message that it could be. That's all of them if it
// resembles none, since a broker's interceptor may have changed it.
func (c *confirmChannel) collectReturnsLocked() {
	for len(c.returns) > 0 {
		returned := <-c.returns

		waiting := slices.Collect(maps.Keys(c.isReturned))
		isOther := func(publishing *amqp091.Publishing) bool { return !resembles(returned, publishing) }
		if suspects := slices.DeleteFunc(slices.Clone(waiting), isOther); len(suspects) > 0 {
			waiting = suspects
		}
		for _, publishing := range waiting {
			c.isReturned[publishing] = true
		}
	}
}

// resembles compares the bodies, the message IDs and the text headers, which include the event ID.
func resembles(returned amqp091.Return, publishing *amqp091.Publishing) bool {
	for name, value := range publishing.Headers {
		sent, wasText := value.(string)
		received, isText := returned.Headers[name].(string)
		if wasText && isText && sent != received {
			return false
		}
	}
	return returned.MessageId == publishing.MessageId && bytes.Equal(returned.Body, publishing.Body)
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
