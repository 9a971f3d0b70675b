package amqpmessage

import (
	"errors"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// confirmChannel is an AMQP channel with publisher confirms enabled. It must carry only one message
// at a time, because when RabbitMQ returns an unroutable message, it doesn't say which publish the
// message came from.
type confirmChannel struct {
	*amqp091.Channel

	returns     chan amqp091.Return
	closeErrors chan *amqp091.Error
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
		returns:     channel.NotifyReturn(make(chan amqp091.Return, 1)),
		closeErrors: channel.NotifyClose(make(chan *amqp091.Error, 1)),
	}, nil
}

// publishAndConfirm publishes a message, and returns nil once RabbitMQ has stored it in a queue.
func (c *confirmChannel) publishAndConfirm(exchange, routingKey string, publishing amqp091.Publishing) error {
	const (
		mandatory = true // Return an unroutable message instead of dropping it.
		immediate = false
	)
	confirmation, err := c.PublishWithDeferredConfirm(exchange, routingKey, mandatory, immediate, publishing)
	if err != nil {
		return err
	}
	confirmed := confirmation.Wait()

	// RabbitMQ confirms unroutable messages too, but it returns them first, so there's no need to
	// wait here.
	select {
	case _, wasReturned := <-c.returns:
		if wasReturned {
			return newUnroutedError(exchange, routingKey)
		}
	default:
	}

	if !confirmed {
		return c.unconfirmedCause()
	}
	return nil
}

// unconfirmedCause explains why a message wasn't confirmed: either an error closed the channel, or
// RabbitMQ nacked the message.
func (c *confirmChannel) unconfirmedCause() error {
	select {
	case err := <-c.closeErrors:
		if err != nil {
			return err
		}
	default:
	}

	return errors.New("RabbitMQ rejected the message; check whether the destination queue is full")
}
