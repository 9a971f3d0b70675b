package amqpmessage

import (
	"strconv"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

const (
	// defaultDeliveryLimit is the limit that RabbitMQ 4 gives a quorum queue unless it sets its
	// own.
	defaultDeliveryLimit = 20

	// noDeliveryLimit is the default before RabbitMQ 4.
	noDeliveryLimit = -1
)

// isNearDeliveryLimit reports whether a message has used up at least half of its deliveries. A
// message that has never failed doesn't count, even if the limit is zero.
func (c *consumer) isNearDeliveryLimit(delivery amqp091.Delivery) bool {
	return 2*failedDeliveries(delivery) >= max(1, c.deliveryLimit())
}

// deliveryLimit returns the queue's delivery limit, which is negative if there isn't one. Clients
// can't see policies, so it assumes the server's default unless the queue's arguments set a limit.
func (c *consumer) deliveryLimit() int64 {
	// Going through a string covers every numeric type that the argument can have.
	argument := formatValue(c.sub.config.Queue.Arguments["x-delivery-limit"])
	if limit, err := strconv.ParseInt(argument, 10, 64); err == nil {
		return limit
	}

	if c.sub.connection.serverIsAtLeast(4, 0) {
		return defaultDeliveryLimit
	}
	return noDeliveryLimit
}

// failedDeliveries returns how many earlier deliveries of a message a quorum queue has counted as
// failed. It ignores the header on a first delivery, because a replayed dead letter may still carry
// its old count.
func failedDeliveries(delivery amqp091.Delivery) int64 {
	count, ok := delivery.Headers["x-delivery-count"].(int64)
	if !ok || !delivery.Redelivered {
		return 0
	}
	return count
}
