package amqpmessage

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// RabbitMQ refuses to declare an existing queue with other arguments, so the queues that users
// already have depend on every value in this file.
const (
	// deadLetterSuffix ends the name of every dead-letter topic.
	deadLetterSuffix = ".dead"

	// unlimitedDeliveries stands in for -1, which means 0 on RabbitMQ 3.
	unlimitedDeliveries = 1_000_000_000

	// consumerTimeout has to outlast any outage, because a policy can lower it but never raise it.
	// In milliseconds, it fits into the 32 bits that amqp091 gives an int.
	consumerTimeout = 21 * 24 * time.Hour
)

// topology describes the queues of one handler of [NewPubSub]. Each is bound to the fanout exchange
// that's named after its topic.
type topology struct {
	topic, queue         string
	deadTopic, deadQueue string

	// arguments are those that the queue must have, even if it exists already.
	arguments amqp091.Table
}

// newTopology derives a handler's topology from its queue's name, which is either TOPIC_SUFFIX or
// just TOPIC.
func newTopology(topic, queue string) (topology, error) {
	t := topology{
		topic:     topic,
		queue:     queue,
		arguments: amqp091.Table{"x-queue-type": "quorum", "x-single-active-consumer": true},
	}

	suffix, hasSuffix := strings.CutPrefix(queue, topic+"_")
	switch {
	case topic == "":
		return topology{}, fmt.Errorf("%w: the topic must not be empty", fault.ErrSetup)

	case hasSuffix:
		t.deadTopic = suffix + deadLetterSuffix
		t.deadQueue = t.deadTopic + "_" + suffix
		t.arguments["x-dead-letter-exchange"] = t.deadTopic

	case queue == topic:
		t.deadTopic = topic + deadLetterSuffix
		t.deadQueue = t.deadTopic
		t.arguments["x-dead-letter-exchange"] = ""
		t.arguments["x-dead-letter-routing-key"] = t.deadQueue

	default:
		return topology{}, fmt.Errorf("%w: queue %q in Config.Queues must be named %q or begin with %q; "+
			"to keep a queue with another name, give its handler a subscriber from ParallelByKey",
			fault.ErrSetup, queue, topic, topic+"_")
	}

	for _, name := range []string{t.queue, t.deadQueue} {
		if len(name) > maxShortString {
			return topology{}, fmt.Errorf("%w: the queue name %q has %d bytes, but RabbitMQ allows only %d; "+
				"shorten the topic, or give the handler a shorter queue name in Config.Queues",
				fault.ErrSetup, name, len(name), maxShortString)
		}
	}
	return t, nil
}

// declare creates whatever is missing, and returns the arguments that the handler's queue has.
func (t topology) declare(conn *connection) (amqp091.Table, error) {
	if err := t.declareExchanges(conn); err != nil {
		return nil, err
	}
	if err := declareQueue(conn, t.deadTopic, t.deadQueue, deadLetterArguments()); err != nil {
		return nil, explainMismatch(t.deadQueue, err)
	}

	arguments := maps.Clone(t.arguments)
	arguments["x-consumer-timeout"] = int(consumerTimeout.Milliseconds())
	arguments["x-dead-letter-strategy"] = "at-least-once"
	arguments["x-overflow"] = "reject-publish" // At-least-once dead-lettering requires it.

	// A queue that someone else has created can only get those three settings from a policy. If the
	// queue belongs to another handler whose topic and ID happen to spell the same name, both
	// declarations fail, since its dead-letter exchange differs.
	err := declareQueue(conn, t.topic, t.queue, arguments)
	if isMismatch(err) {
		arguments = t.arguments
		err = declareQueue(conn, t.topic, t.queue, arguments)
	}
	if err != nil {
		return nil, explainMismatch(t.queue, err)
	}
	return arguments, nil
}

// declareExchanges comes first, so that an exchange of another type leaves no queue behind.
func (t topology) declareExchanges(conn *connection) error {
	channel, err := conn.openChannel()
	if err != nil {
		return err
	}
	defer func() { _ = channel.Close() }()

	config := queueConfig("", nil)
	for _, name := range []string{t.topic, t.deadTopic} {
		err := config.TopologyBuilder.ExchangeDeclare(channel, name, config)
		if isMismatch(err) {
			return fmt.Errorf("%w: exchange %q isn't a plain durable fanout exchange; "+
				"to keep it, give the handler a subscriber from ParallelByKey: %w", fault.ErrSetup, name, err)
		}
		if err != nil {
			return fmt.Errorf("declare exchange %q: %w", name, err)
		}
	}
	return nil
}

// isBypassed reports whether the handler's queue is missing, and the topic has a queue of its own name
// but no exchange, as with amqp.NewDurableQueueConfig. The service may not be allowed to look at
// another one's queue, so an error counts as no.
func (t topology) isBypassed(conn *connection) bool {
	if exists, err := queueExists(conn, t.queue); exists || err != nil {
		return false
	}
	if exists, _ := queueExists(conn, t.topic); !exists {
		return false
	}

	channel, err := conn.openChannel()
	if err != nil {
		return false
	}
	defer func() { _ = channel.Close() }()

	// A passive declaration ignores everything but the name.
	return isNotFound(channel.ExchangeDeclarePassive(t.topic, amqp091.ExchangeFanout, true, false, false, false, nil))
}

// findDeadLetterQueue returns the existing queue of a dead-letter topic, in either of the layouts of
// [newTopology].
func findDeadLetterQueue(conn *connection, topic string) (string, error) {
	for _, queue := range []string{topic + "_" + strings.TrimSuffix(topic, deadLetterSuffix), topic} {
		exists, err := queueExists(conn, queue)
		if err != nil {
			return "", err
		}
		if !exists {
			continue
		}

		if err := declareQueue(conn, topic, queue, deadLetterArguments()); err != nil {
			return "", explainMismatch(queue, err)
		}
		return queue, nil
	}

	return "", fmt.Errorf("%w: no handler has this dead-letter topic; subscribe to a subscriber ID followed by %q",
		fault.ErrSetup, deadLetterSuffix)
}

func queueExists(conn *connection, queue string) (bool, error) {
	// The client would close the connection over a name that's too long.
	if len(queue) > maxShortString {
		return false, nil
	}

	_, err := conn.inspectQueue(queue)
	if isNotFound(err) {
		return false, nil
	}
	return err == nil, err
}

// declareQueue declares a queue and binds it to a topic's exchange.
func declareQueue(conn *connection, topic, queue string, arguments amqp091.Table) error {
	channel, err := conn.openChannel()
	if err != nil {
		return err
	}
	defer func() { _ = channel.Close() }()

	config := queueConfig(queue, arguments)
	return config.TopologyBuilder.BuildTopology(channel, queue, topic, config, watermill.NopLogger{})
}

// queueConfig returns the config of a durable queue on a fanout exchange, without a connection.
func queueConfig(queue string, arguments amqp091.Table) amqp.Config {
	config := amqp.NewDurablePubSubConfig("", amqp.GenerateQueueNameConstant(queue))
	config.Queue.Arguments = arguments
	return config
}

// deadLetterArguments configures a queue that keeps its messages no matter how often they're read.
func deadLetterArguments() amqp091.Table {
	return amqp091.Table{"x-queue-type": "quorum", "x-delivery-limit": unlimitedDeliveries}
}

func explainMismatch(queue string, err error) error {
	if !isMismatch(err) {
		return fmt.Errorf("declare queue %q: %w", queue, err)
	}

	return fmt.Errorf("%w: queue %q already exists with other settings; to keep it, give the handler a subscriber "+
		"from ParallelByKey, or if it's another handler's queue, choose a new name in Config.Queues "+
		"(see docs/guides/rabbitmq-existing.md#move-to-newpubsub): %w", fault.ErrSetup, queue, err)
}

// isMismatch reports whether a declaration failed because its settings differ from the existing ones.
func isMismatch(err error) bool {
	amqpErr, ok := errors.AsType[*amqp091.Error](err)
	return ok && amqpErr.Code == amqp091.PreconditionFailed
}
