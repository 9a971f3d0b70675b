package compat

import (
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// This file reads the private fields of Watermill's publishers for the outbox. If a field has been
// renamed, the publisher is accepted, and a GoChannel counts as having no subscriber.

// unconfirmedSettings lists the settings with which a publisher reports success before its broker
// has the message.
var unconfirmedSettings = []struct {
	adapter string
	isSet   func(publisher config) bool
	advice  string
}{
	{
		adapter: "amqp",
		isSet: func(c config) bool {
			return fieldEquals(c, "config.Publish.ConfirmDelivery", false) &&
				fieldEquals(c, "config.Publish.Transactional", false)
		},
		advice: "replace amqp.NewPublisher with amqpmessage.NewPublisher (or amqpv3.NewPublisher for watermill-amqp v3), " +
			"which takes the same config",
	},
	{
		adapter: "kafka",
		isSet: func(c config) bool {
			acks := c.lookup("config.OverwriteSaramaConfig.Producer.RequiredAcks")
			return acks.CanInt() && acks.Int() == 0
		},
		advice: "set Producer.RequiredAcks to sarama.WaitForAll instead of sarama.NoResponse",
	},
	{
		adapter: "nats",
		isSet:   func(c config) bool { return fieldEquals(c, "config.JetStream.Disabled", true) },
		advice: "remove JetStream.Disabled and create a stream for each topic, " +
			"or publish messages that may be lost from idempotency.AfterCommit, without an outbox",
	},
}

// UnconfirmedAdvice says what to change if pub is known not to wait for its broker, and returns ""
// otherwise. A wrapper that has any other publisher may use that one for the messages that matter.
func UnconfirmedAdvice(pub message.Publisher) string {
	var advice string
	for _, inner := range innermost(reflect.ValueOf(pub), 0) {
		advice = unconfirmedAdvice(inner)
		if advice == "" {
			break
		}
	}
	return advice
}

func unconfirmedAdvice(pub reflect.Value) string {
	if !pub.IsValid() {
		return ""
	}

	for _, setting := range unconfirmedSettings {
		isAdapter := strings.HasPrefix(pub.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-"+setting.adapter+"/")
		if isAdapter && setting.isSet(config{value: pub}) {
			return setting.advice
		}
	}
	return ""
}

// AreDifferentBrokers reports whether two publishers are known to be for different kinds of broker.
func AreDifferentBrokers(a, b message.Publisher) bool {
	brokerA, brokerB := brokerOf(a), brokerOf(b)
	return brokerA != "" && brokerB != "" && brokerA != brokerB
}

// adapterPackage matches the packages of Watermill's adapters and of ours, and captures the broker.
var adapterPackage = regexp.MustCompile(`^github\.com/(?:ThreeDotsLabs/watermill(?:-|/pubsub/)([a-z]+)|watermill-idempotency/idempotency/(amqp)message)`)

// brokerOf names the broker of the first publisher inside pub's wrappers, or returns "" if it's unknown.
func brokerOf(pub message.Publisher) string {
	inner := innermost(reflect.ValueOf(pub), 0)[0]
	if !inner.IsValid() {
		return ""
	}

	match := adapterPackage.FindStringSubmatch(inner.Type().PkgPath())
	if match == nil {
		return ""
	}
	return match[1] + match[2]
}

// multiplexingTypes matches the publishers that carry concurrent calls on one connection or channel.
var multiplexingTypes = regexp.MustCompile(`^github\.com/(ThreeDotsLabs/watermill-kafka/.*\.Publisher|` +
	`watermill-idempotency/idempotency/amqpmessage\.publisher)$`)

// knownWrappers matches the packages whose decorators pass on a publisher's errors.
var knownWrappers = regexp.MustCompile(`^github\.com/(ThreeDotsLabs/watermill|watermill-idempotency/idempotency)(/|$)`)

// Multiplexes reports whether pub is known to send concurrent calls in batches. It's false behind a
// user's decorator, which might dead-letter healthy messages when Kafka rejects their whole batch.
func Multiplexes(pub message.Publisher) bool {
	return multiplexes(reflect.ValueOf(pub), 0)
}

func multiplexes(v reflect.Value, depth int) bool {
	v = concrete(v)
	if v.Kind() != reflect.Struct || depth > limits.MaxWrappers {
		return false
	}
	if multiplexingTypes.MatchString(v.Type().PkgPath() + "." + v.Type().Name()) {
		return true
	}

	for field, value := range v.Fields() {
		if field.Type.Implements(publisherType) {
			return knownWrappers.MatchString(v.Type().PkgPath()) && multiplexes(value, depth+1)
		}
	}
	return false
}

// batchRejections are the codes with which Kafka rejects a whole batch for its size or for one of its
// records: CORRUPT_MESSAGE, MESSAGE_TOO_LARGE, RECORD_LIST_TOO_LARGE, INVALID_TIMESTAMP and INVALID_RECORD.
var batchRejections = []int64{2, 10, 18, 32, 87}

// IsBatchRejection reports whether err wraps one of those codes, as a sarama.KError.
func IsBatchRejection(err error) bool {
	return slices.ContainsFunc(drivers.Causes(err), func(err error) bool {
		v := reflect.ValueOf(err)
		isKafkaError := v.CanInt() && v.Type().Name() == "KError" && strings.HasSuffix(v.Type().PkgPath(), "/sarama")
		return isKafkaError && slices.Contains(batchRejections, v.Int())
	})
}

// innermost returns the publishers inside v that wrap no other, or else v itself. The zero Value
// stands for publishers that can't be inspected.
func innermost(v reflect.Value, depth int) []reflect.Value {
	v = concrete(v)
	if v.Kind() != reflect.Struct || depth > limits.MaxWrappers {
		return []reflect.Value{v}
	}

	var found []reflect.Value
	isAdapter := strings.HasPrefix(v.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-")

	for i := 0; i < v.NumField() && !isAdapter; i++ {
		field := v.Field(i)

		switch {
		case field.Type().Implements(publisherType):
			found = append(found, innermost(field, depth+1)...)
		case leadsTo(publisherType, field.Type(), map[reflect.Type]bool{}):
			found = append(found, reflect.Value{})
		}
	}

	if len(found) == 0 {
		return []reflect.Value{v}
	}
	return found
}

// GoChannelKeeps reports whether pub is or wraps a GoChannel that has a subscriber for topic, or
// that keeps messages for later subscribers. It returns false if it can't tell right now.
func GoChannelKeeps(pub message.Publisher, topic string) bool {
	var keeps bool
	reaches(pub, func(v reflect.Value) bool {
		keeps = keeps || isGoChannel(v) && goChannelKeeps(config{value: concrete(v)}, topic)
		return keeps
	})
	return keeps
}

func goChannelKeeps(c config, topic string) bool {
	if fieldEquals(c, "config.Persistent", true) {
		return true
	}

	lockField, subscribers := c.lookup("subscribersLock"), c.lookup("subscribers")
	isKnown := lockField.CanAddr() && lockField.Type() == reflect.TypeFor[sync.RWMutex]() &&
		subscribers.Kind() == reflect.Map && subscribers.Type().Key() == reflect.TypeFor[string]()
	if !isKnown {
		return false
	}

	lock := (*sync.RWMutex)(lockField.Addr().UnsafePointer())
	if !lock.TryRLock() {
		return false
	}
	defer lock.RUnlock()

	ofTopic := subscribers.MapIndex(reflect.ValueOf(topic))
	return ofTopic.Kind() == reflect.Slice && ofTopic.Len() > 0
}
