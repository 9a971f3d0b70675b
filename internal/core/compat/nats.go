package compat

import (
	"cmp"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// This file reads the settings of watermill-nats's two subscribers. If a name that it depends on
// changes, nothing is known about the subscriber, so nothing is refused.

// natsSettings describes the subscriber in package nats.
func natsSettings(c config, topic string) Settings {
	subject, group, isKnown := natsSubject(c, topic)
	if !isKnown {
		return Settings{}
	}

	if fieldEquals(c, "JetStream.Disabled", true) {
		if group == "" {
			return Settings{OwnQueue: "its subscriber has no QueueGroupPrefix"}
		}
		return Settings{Source: natsSource(c, "conn", subject, fmt.Sprintf("queue group %q", group), "QueueGroupPrefix")}
	}

	options, isKnown := applyNATSOptions(c)
	jetStream, hasName := fieldOrZero[any](c, "JetStream").(interface{ CalculateDurableName(subject string) string })
	if !isKnown || !hasName {
		return Settings{}
	}

	// A consumer that takes no acks at all never redelivers, with or without ManualAck.
	settings := Settings{AcksByItself: fieldEquals(options, "mack", false) && isSet(options.lookup("cfg.AckPolicy"))}

	// The client chooses the consumer in this order.
	consumer := cmp.Or(
		fieldOrZero[string](options, "consumer"),
		fieldOrZero[string](options, "cfg.Durable"),
		jetStream.CalculateDurableName(subject),
		group,
		fieldOrZero[string](options, "cfg.Name"),
	)
	if consumer == "" {
		settings.OwnQueue = "its subscriber has neither a QueueGroupPrefix nor a JetStream.DurablePrefix"
		return settings
	}

	const setting = "QueueGroupPrefix and JetStream.DurablePrefix"
	settings.Source = natsSource(c, "conn.conn", subject, fmt.Sprintf("consumer %q", consumer), setting)
	return settings
}

// natsSubject returns the subject and the queue group that the subscriber uses for topic.
func natsSubject(c config, topic string) (subject, group string, isKnown bool) {
	calculate := reflect.ValueOf(fieldOrZero[any](c, "SubjectCalculator"))
	args := []reflect.Value{reflect.ValueOf(fieldOrZero[string](c, "QueueGroupPrefix")), reflect.ValueOf(topic)}

	// Call panics if the function's signature has changed.
	var detail config
	err := fault.Guard(func() error {
		detail.value = calculate.Call(args)[0]
		return nil
	})

	isKnown = err == nil && hasField(detail, "Primary") && hasField(detail, "QueueGroup")
	return fieldOrZero[string](detail, "Primary"), fieldOrZero[string](detail, "QueueGroup"), isKnown
}

// applyNATSOptions returns the private struct that the client makes of the SubscribeOptions. An option
// is a function that only assigns to that struct, so running it is harmless, and tells us more
// reliably than its name what it does.
func applyNATSOptions(c config) (result config, isKnown bool) {
	options := reflect.ValueOf(fieldOrZero[any](c, "JetStream.SubscribeOptions"))

	// Package reflect panics if the types aren't what we expect.
	err := fault.Guard(func() error {
		configure, _ := options.Type().Elem().MethodByName("configureSubscribe")
		target := reflect.New(configure.Type.In(0).Elem())
		result.value = target

		consumer := writable(result.lookup("cfg"))
		consumer.Set(reflect.New(consumer.Type().Elem()))

		// The zero policy means no acks, whereas the default is to ack.
		writable(result.lookup("cfg.AckPolicy")).SetInt(-1)

		for _, option := range options.Seq2() {
			option = option.Elem()
			switch {
			case option.Kind() == reflect.Func:
				option.Call([]reflect.Value{target})
			case option.IsValid() && option.Type().PkgPath() != configure.PkgPath:
				// The user's own type may embed any option.
				return nil
			}
		}

		isKnown = true
		return nil
	})
	return result, err == nil && isKnown
}

// natsSource returns the source for a subscriber whose *nats.Conn is at path.
func natsSource(c config, path, subject, name, setting string) Source {
	conn := config{value: c.subscriber.lookup(path)}
	broker := fmt.Sprintf("%q", []any{
		fieldOrZero[string](conn, "Opts.Url"),
		fieldOrZero[[]string](conn, "Opts.Servers"),
		fieldOrZero[string](conn, "Opts.User"),
		fieldOrZero[string](conn, "Opts.Token"),
		fieldOrZero[string](conn, "Opts.Nkey"),
	})

	// These can select another account, domain or server behind the same address. All we know then
	// is that the connection's own subscriptions share one.
	hasOption := func(name string) bool { return isSet(conn.lookup("Opts." + name)) }
	opaque := []string{"UserJWT", "UserInfo", "TokenHandler", "TLSCertCB", "TLSConfig", "InProcessServer"}
	if slices.ContainsFunc(opaque, hasOption) || !hasField(conn, "Opts.Url") {
		broker = addressOf(conn.value)
	}
	if isSet(c.lookup("JetStream.ConnectOptions")) {
		broker = addressOf(c.subscriber.value)
	}

	return Source{Name: fmt.Sprintf("subject %q through %s", subject, name), Setting: setting, feed: subject, broker: broker}
}

// jetStreamSettings describes the subscriber in package jetstream. Its consumer's name is hidden in a
// closure, so all we can tell is whether that closure is the default.
func jetStreamSettings(c config) Settings {
	builder := c.lookup("consumerBuilder")
	if builder.Kind() != reflect.Func || builder.IsNil() {
		return Settings{}
	}

	// The compiler adds the names of the callers that it has inlined the function into.
	if strings.Contains(runtime.FuncForPC(builder.Pointer()).Name(), ".EphemeralConsumer.") {
		return Settings{OwnQueue: "its subscriber's ResourceInitializer is the default, EphemeralConsumer"}
	}
	return Settings{}
}
