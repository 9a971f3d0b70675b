package compat

import (
	"context"
	"reflect"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// These are constants of Sarama, whose package would bring further dependencies.
const offsetNewest, offsetOldest = -1, -2

// config is the private configuration of a subscriber, whose type is owner.
type config struct {
	reflect.Value
	owner reflect.Type
}

// Boundary is the type of a subscriber's first field if [KeepsEvents] and [SettingsOf] must not look at the subscriber inside of it.
type Boundary struct{}

// KeepsEvents reports whether each broker of sub is known to keep events while nobody subscribes. The subscribers have no method for
// that, so it reads their private configuration. If a later version has other fields, the answer is false, which loses nothing.
func KeepsEvents(sub message.Subscriber) bool {
	configs := configsOf(reflect.ValueOf(sub), 0)
	return configs != nil && !slices.ContainsFunc(configs, func(c config) bool { return !keepsEvents(c) })
}

func keepsEvents(c config) bool {
	adapter := adapterOf(c.Value)
	switch adapter {
	case "kafka":
		// With OffsetNewest, a group skips the events of each partition for which it has no offset yet.
		return has(c, "OverwriteSaramaConfig.Consumer.Offsets.Initial", int64(offsetOldest)) && !has(c, "ConsumerGroup", "")
	case "amqp":
		isTemporary := !has(c, "Queue.AutoDelete", false) || !has(c, "Queue.Exclusive", false) ||
			c.at("Queue.Arguments.x-expires").IsValid()
		// A stream keeps no position for its reader, and NoRequeueOnNack drops the events that a pause hands back.
		return !isTemporary && !has(c, "Queue.Arguments.x-queue-type", "stream") && has(c, "Consume.NoRequeueOnNack", false)
	}
	return adapter == "sql"
}

// CountsDeliveries reports whether a broker of sub is known to make dead letters of events that go back too often.
func CountsDeliveries(sub message.Subscriber) bool {
	return slices.ContainsFunc(configsOf(reflect.ValueOf(sub), 0), func(c config) bool { return adapterOf(c.Value) == "amqp" })
}

// subscribing is the type of anything that a wrapper could subscribe to.
var subscribing = reflect.TypeFor[interface {
	Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error)
}]()

// configsOf returns the configuration of each subscriber of Watermill inside v. If any subscriber is unknown, it returns nil, because
// that one may get the topic. The depth ends the search if subscribers refer to each other.
func configsOf(v reflect.Value, depth int) (configs []config) {
	v = concrete(v)
	if v.Kind() != reflect.Struct || depth > limits.MaxWrappers {
		return nil
	}
	for i := range v.NumField() {
		switch field := v.Field(i); {
		case adapterOf(field) != "":
			configs = append(configs, config{field, v.Type()})
		case field.Type().Implements(subscribing):
			inner := configsOf(field, depth+1)
			if inner == nil {
				return nil
			}
			configs = append(configs, inner...)
		case field.Type() == reflect.TypeFor[Boundary](), leadsToSubscriber(field.Type(), map[reflect.Type]bool{}):
			return nil
		}
	}
	return configs
}

// leadsToSubscriber reports whether a value of the type can hold or return a subscriber, as a map of topics does.
func leadsToSubscriber(t reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[t] {
		return false
	}
	seen[t] = true
	if t.Implements(subscribing) || reflect.PointerTo(t).Implements(subscribing) {
		return true
	}
	switch t.Kind() { //nolint:exhaustive // The other kinds show no further types.
	case reflect.Map, reflect.Slice, reflect.Array, reflect.Pointer:
		return leadsToSubscriber(t.Elem(), seen)
	case reflect.Func:
		return t.NumOut() > 0 && leadsToSubscriber(t.Out(0), seen)
	case reflect.Struct:
		return slices.ContainsFunc(reflect.VisibleFields(t), func(f reflect.StructField) bool {
			return !isPrivateToWatermill(f) && leadsToSubscriber(f.Type, seen)
		})
	}
	return false
}

// isPrivateToWatermill reports whether f is an unexported field of a type such as a router, a handler
// or a CQRS processor. These hold subscribers but never hand them out, so a wrapper can't use them.
func isPrivateToWatermill(f reflect.StructField) bool {
	return strings.HasPrefix(f.PkgPath, "github.com/ThreeDotsLabs/watermill/")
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
func has[T comparable](c config, path string, value T) bool {
	return c.at(path).Equal(reflect.ValueOf(value))
}

// at follows the names of fields and the keys of maps. It returns the zero Value if one is missing.
func (c config) at(path string) reflect.Value {
	v := c.Value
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
