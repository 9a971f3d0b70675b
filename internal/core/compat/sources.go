package compat

import (
	"cmp"
	"fmt"
	"net/url"
	"reflect"
	"slices"
	"strings"
)

// This file works out which queue or consumer group a subscription reads. It calls the functions in
// the user's configuration that generate names one extra time, which is harmless only if they always
// return the same name for a topic.

// Source identifies a queue, or a topic within a consumer group. Each of its events goes to only one
// of its subscriptions. The zero value is unknown, and matches no other source.
//
// Sources only match if their subscribers have the same address for the broker.
type Source struct {
	// Name describes the source in errors and log lines.
	Name string

	// Setting is the field of the subscriber's configuration that chooses the source.
	Setting string

	// feed identifies the events that the source gets, and is empty if they're unknown.
	feed string

	// broker tells apart sources with the same name on different brokers. It may contain a
	// password, so never log it.
	broker string
}

// IsSame reports whether s and other are one queue or group.
func (s Source) IsSame(other Source) bool {
	return s.Name != "" && s.Name == other.Name && s.broker == other.broker
}

// IsCopyOf reports whether s and other are two queues or groups that get the same events.
func (s Source) IsCopyOf(other Source) bool {
	return s.feed != "" && s.feed == other.feed && s.broker == other.broker && s.Name != other.Name
}

// groupSource returns the source for an adapter whose configuration has a ConsumerGroup.
func groupSource(broker, topic, group string) Source {
	return Source{
		Name:    fmt.Sprintf("topic %q in consumer group %q", topic, group),
		Setting: "ConsumerGroup",
		feed:    topic,
		broker:  broker,
	}
}

func kafkaSource(c config, topic string) Source {
	group := fieldOrZero[string](c, "ConsumerGroup")
	brokers := fieldOrZero[[]string](c, "Brokers")
	if group == "" || brokers == nil {
		return Source{}
	}
	return groupSource(strings.Join(slices.Sorted(slices.Values(brokers)), ","), topic, group)
}

func redisSource(c config, topic string) Source {
	group := fieldOrZero[string](c, "ConsumerGroup")
	client := fieldOrZero[any](c, "Client")
	if group == "" || client == nil {
		return Source{}
	}

	// A client's text has its address and database, except with Sentinel or a cluster. All we know
	// then is that the client's own subscriptions share a server.
	if text, ok := client.(fmt.Stringer); ok && !strings.Contains(text.String(), "FailoverClient") {
		return groupSource(text.String(), topic, group)
	}
	return groupSource(cmp.Or(addressOf(c.lookup("Client")), addressOf(c.subscriber.value)), topic, group)
}

func sqlSource(c config, topic string) Source {
	// The user's own adapter or WHERE clause may give each handler different rows.
	schema, offsets := fieldOrZero[any](c, "SchemaAdapter"), fieldOrZero[any](c, "OffsetsAdapter")
	isFiltered := isSet(c.lookup("SchemaAdapter.GenerateWhereClause"))
	if isFiltered || !isWatermills(reflect.ValueOf(schema)) || !isWatermills(reflect.ValueOf(offsets)) {
		return Source{}
	}

	pools := poolsBehind(c.subscriber.lookup("db"))
	messages, hasTable := schema.(interface{ MessagesTable(topic string) string })
	if len(pools) == 0 || !hasTable {
		return Source{}
	}

	// Two pools may lead to one database, but we can't see that.
	database := fmt.Sprint(pools[len(pools)-1].address, " ", messages.MessagesTable(topic))

	table, hasGroups := offsets.(interface{ MessagesOffsetsTable(topic string) string })
	if !hasGroups {
		return Source{Name: fmt.Sprintf("topic %q as a queue", topic), Setting: "topic", broker: database}
	}

	source := groupSource(database, topic, fieldOrZero[string](c, "ConsumerGroup"))
	source.Name += " of table " + table.MessagesOffsetsTable(topic)
	return source
}

// amqpQueue describes the queue that a subscription to RabbitMQ declares.
type amqpQueue struct {
	// name is empty if RabbitMQ names the queue.
	name string

	// exchange and routingKey make up the queue's binding.
	exchange   string
	routingKey string

	// isBindingKnown is set if they alone decide which messages the queue gets.
	isBindingKnown bool
}

func amqpQueueOf(c config, topic string) (queue amqpQueue, isKnown bool) {
	generateName := fieldOrZero[func(string) string](c, "Queue.GenerateName")
	if generateName == nil || isAMQPStream(c) {
		return amqpQueue{}, false
	}

	queue.name = generateName(topic)
	if generateExchange := fieldOrZero[func(string) string](c, "Exchange.GenerateName"); generateExchange != nil {
		queue.exchange = generateExchange(topic)
	}

	// Package amqpv3 binds queues with the user's original configuration.
	if original := c.lookup("TopologyBuilder.config"); c.isOurs() && original.Kind() == reflect.Struct {
		c.value = original
	}
	builder := concrete(c.lookup("TopologyBuilder"))
	if queue.exchange == "" || !isWatermills(builder) {
		return queue, true
	}

	generateKey := fieldOrZero[func(string) string](c, "QueueBind.GenerateRoutingKey")
	switch fieldOrZero[string](c, "Exchange.Type") {
	case "fanout":
		queue.isBindingKnown = true
	case "direct", "topic":
		queue.isBindingKnown = generateKey != nil
		queue.routingKey = amqpRoutingKey(generateKey, builder, topic, queue.name)
	}
	return queue, true
}

// amqpRoutingKey calls generate, which gets the topic since watermill-amqp v3, and the queue's name
// in earlier versions.
func amqpRoutingKey(generate func(string) string, builder reflect.Value, topic, queue string) string {
	path := builder.Type().PkgPath()
	switch {
	case generate == nil:
		return ""
	case strings.Contains(path, "amqp/v2/") || strings.Contains(path, "amqp/pkg/"):
		return generate(queue)
	default:
		return generate(topic)
	}
}

// ownership returns [Settings.OwnQueue].
func (q amqpQueue) ownership(c config) string {
	// Messages that are addressed to the queue itself, such as replies, reach only one instance.
	isAddressed := q.exchange == "" || (q.name != "" && q.routingKey == q.name)

	switch {
	case isAddressed:
		return ""
	case q.name == "":
		return "its subscriber's Queue.GenerateName returns no name"
	case fieldEquals(c, "Queue.Exclusive", true):
		return "its subscriber has Queue.Exclusive enabled"
	default:
		return ""
	}
}

func (q amqpQueue) source(c config) Source {
	// RabbitMQ creates a new queue for each subscription that doesn't name one.
	if q.name == "" {
		return Source{}
	}

	source := Source{Name: fmt.Sprintf("queue %q", q.name), Setting: "Queue.GenerateName", broker: amqpBroker(c)}
	if q.isBindingKnown {
		source.feed = fmt.Sprintf("%q %q", q.exchange, q.routingKey)
	}
	return source
}

func amqpBroker(c config) string {
	// A subscriber that was given an open connection ignores the address in its own configuration.
	connection := config{value: c.subscriber.lookup("ConnectionWrapper.config")}
	if !isSet(connection.lookup("AmqpURI")) {
		connection.value = c.lookup("Connection")
	}

	uri, err := url.Parse(fieldOrZero[string](connection, "AmqpURI"))
	if err != nil || uri.Host == "" {
		return addressOf(c.subscriber.value)
	}

	// The same queue is the same for every user.
	vhost := fieldOrZero[string](connection, "AmqpConfig.Vhost")
	return fmt.Sprintf("%s %q %q", uri.Host, strings.TrimPrefix(uri.Path, "/"), vhost)
}
