package compat

import (
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// offsetOldest is the constant of Sarama, whose package would bring further dependencies.
const offsetOldest = -2

// Boundary is the type of a subscriber's first field if [KeepsEvents] must not look at the subscriber inside of it.
type Boundary struct{}

// KeepsEvents reports whether the broker of sub is known to keep events while nobody subscribes. The subscribers have no method for
// that, so it reads their private configuration. If a later version has other fields, the answer is false, which loses nothing.
func KeepsEvents(sub message.Subscriber) bool {
	adapter, config := configOf(sub)
	switch adapter {
	case "kafka":
		// With OffsetNewest, a group skips the events of each partition for which it has no offset yet.
		return has(config, "OverwriteSaramaConfig.Consumer.Offsets.Initial", int64(offsetOldest)) && !has(config, "ConsumerGroup", "")
	case "amqp":
		isTemporary := !has(config, "Queue.AutoDelete", false) || !has(config, "Queue.Exclusive", false) ||
			at(config, "Queue.Arguments.x-expires").IsValid()
		// A stream keeps no position for its reader, and NoRequeueOnNack drops the events that a pause hands back.
		return !isTemporary && !has(config, "Queue.Arguments.x-queue-type", "stream") && has(config, "Consume.NoRequeueOnNack", false)
	}
	return adapter == "sql"
}

// CountsDeliveries reports whether the broker of sub is known to make dead letters of events that go back too often.
func CountsDeliveries(sub message.Subscriber) bool {
	adapter, _ := configOf(sub)
	return adapter == "amqp"
}

// configOf returns the empty adapter if sub has no configuration of Watermill.
func configOf(sub message.Subscriber) (adapter string, config reflect.Value) {
	visitsLeft := limits.MaxWrappers
	config, ok := findField(reflect.ValueOf(sub), func(field reflect.Value) bool {
		return field.Type() == reflect.TypeFor[Boundary]() || adapterOf(field) != ""
	}, &visitsLeft)
	if !ok {
		return "", config
	}
	return adapterOf(config), config
}

// adapterOf returns a name such as "kafka" if v is the configuration of a subscriber of Watermill, or else "".
func adapterOf(v reflect.Value) string {
	path, ok := strings.CutPrefix(v.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-")
	if name := v.Type().Name(); !ok || name != "Config" && name != "SubscriberConfig" {
		return ""
	}
	adapter, _, _ := strings.Cut(path, "/")
	return adapter
}

// has reports whether a nested field exists and has the value.
func has[T comparable](v reflect.Value, path string, value T) bool {
	return at(v, path).Equal(reflect.ValueOf(value))
}

// at follows the names of fields and the keys of maps. It returns the zero Value if one is missing.
func at(v reflect.Value, path string) reflect.Value {
	for name := range strings.SplitSeq(path, ".") {
		switch v = reflect.Indirect(v); {
		case v.Kind() == reflect.Struct:
			v = v.FieldByName(name)
		case v.Kind() == reflect.Map && v.Type().Key() == reflect.TypeFor[string]():
			v = v.MapIndex(reflect.ValueOf(name))
		default:
			return reflect.Value{}
		}
	}
	return v
}
