package compat

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Settings is what is known about a subscription to Kafka or RabbitMQ. Its zero value means that nothing is known.
type Settings struct {
	StartsAtNewest, HasNoGroup     bool
	DropsNacked, HasTransientQueue bool
	Source                         Source
}

// Source is a queue, or a topic in a consumer group. It gives each event to only one of its subscriptions. It is zero for a stream.
type Source struct {
	// Name describes the source for a person.
	Name string
	// broker may contain a password.
	broker string
}

// SettingsOf reads the configurations that [KeepsEvents] reads. If sub wraps subscribers that differ, nothing is known, because any of
// them may get the topic.
func SettingsOf(sub message.Subscriber, topic string) Settings {
	var all []Settings
	for _, c := range configsOf(reflect.ValueOf(sub), 0) {
		all = append(all, c.settings(topic))
	}
	if len(slices.Compact(all)) != 1 {
		return Settings{}
	}
	return all[0]
}

func (c config) settings(topic string) Settings {
	switch adapterOf(c.Value) {
	case "kafka":
		return Settings{
			StartsAtNewest: has(c, "OverwriteSaramaConfig.Consumer.Offsets.Initial", int64(offsetNewest)),
			HasNoGroup:     has(c, "ConsumerGroup", ""),
			Source:         c.group(topic),
		}
	case "amqp":
		return Settings{
			// ParallelByKey keeps the healthy messages that the middleware nacks, and logs itself if failed ones are deleted.
			DropsNacked:       has(c, "Consume.NoRequeueOnNack", true) && c.owner.String() != "amqpmessage.Subscriber",
			HasTransientQueue: has(c, "Queue.Durable", false) || has(c, "Queue.AutoDelete", true) || has(c, "Queue.Exclusive", true),
			Source:            c.queue(topic),
		}
	}
	return Settings{}
}

func (c config) group(topic string) Source {
	group, brokers := read[string](c, "ConsumerGroup"), read[[]string](c, "Brokers")
	if group == "" || brokers == nil {
		return Source{}
	}
	return Source{fmt.Sprintf("topic %q in consumer group %q", topic, group), strings.Join(slices.Sorted(slices.Values(brokers)), ",")}
}

func (c config) queue(topic string) Source {
	nameOf := read[func(topic string) string](c, "Queue.GenerateName")
	if nameOf == nil || has(c, "Queue.Arguments.x-queue-type", "stream") {
		return Source{}
	}
	name, broker := nameOf(topic), read[string](c, "Connection.AmqpURI")
	// RabbitMQ makes a new queue for each subscription that names none.
	if name == "" {
		return Source{}
	}
	// A subscriber that was given its connection needs no address. Only its own subscriptions are then known to share the broker.
	if broker == "" {
		broker = fmt.Sprint(c.UnsafeAddr())
	}
	return Source{fmt.Sprintf("queue %q", name), broker + " " + read[string](c, "Connection.AmqpConfig.Vhost")}
}

// read returns a copy of a nested field, or the zero value if there is none of that type.
func read[T any](c config, path string) (value T) {
	field, to := c.at(path), reflect.ValueOf(&value).Elem()
	if c.CanAddr() && field.CanAddr() && field.Type().AssignableTo(to.Type()) {
		// Package reflect copies a private field only through its address.
		to.Set(reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem())
	}
	return value
}
