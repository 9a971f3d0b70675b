package outbox

import (
	"context"
	"reflect"
	"regexp"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// publisherSafety describes what a publisher does with messages once this process's handlers have
// stopped. Some report success but drop the message, so Shutdown would lose anything it forwarded
// to them.
type publisherSafety uint8

const (
	unknownSafety publisherSafety = iota
	keepsMessages
	dropsMessages
)

// safePublisherTypes matches the publishers whose broker either keeps a message that has no
// subscriber or returns an error. Core NATS, watermill-amqp's publisher and
// amqpmessage.AllowUnrouted do neither.
var safePublisherTypes = regexp.MustCompile(`^github\.com/(` +
	`ThreeDotsLabs/watermill-(kafka|sql|redisstream|googlecloud|aws)/.*\.Publisher|` +
	`ThreeDotsLabs/watermill-nats/.*/jetstream\.Publisher|` +
	`watermill-idempotency/idempotency/amqpmessage\.publisher)$`)

const (
	// transformDecoratorType is the only decorator known to pass every message to the publisher it
	// wraps. A user's decorator might send some topics elsewhere.
	transformDecoratorType = "github.com/ThreeDotsLabs/watermill/message.messageTransformPublisherDecorator"

	// maxDecorators keeps safetyOf from looping forever if publishers refer to each other.
	maxDecorators = 16
)

// safetyOf classifies a publisher. Safe ones are recognized by their type names, so if a dependency
// renames one, it becomes unknown, and Shutdown leaves the messages in the table.
func safetyOf(publisher message.Publisher) publisherSafety {
	if compat.ReachesGoChannel(publisher) {
		return dropsMessages
	}

	value := reflect.Indirect(reflect.ValueOf(publisher))
	for depth := 0; depth < maxDecorators && value.Kind() == reflect.Struct; depth++ {
		typeName := value.Type().PkgPath() + "." + value.Type().Name()
		if safePublisherTypes.MatchString(typeName) {
			return keepsMessages
		}
		if typeName != transformDecoratorType {
			break
		}

		value = reflect.Indirect(innerPublisher(value))
	}

	return unknownSafety
}

// allowsDrain reports whether Shutdown may forward the remaining messages, given the arguments that
// were passed to Start.
func (s publisherSafety) allowsDrain(startCtx context.Context, router *message.Router) bool {
	if router != nil {
		// A router that never ran may not have created its subscriptions. IsRunning stays true
		// after the router has stopped.
		return s == keepsMessages && router.IsRunning()
	}

	if s == unknownSafety {
		// Users opt in by calling Start with no router and a context that's never canceled.
		return startCtx.Err() == nil
	}
	return s == keepsMessages
}

// innerPublisher returns the first exported field of a struct that's a publisher, or the zero Value
// if there is none.
func innerPublisher(outer reflect.Value) reflect.Value {
	publisherType := reflect.TypeFor[message.Publisher]()

	for _, field := range outer.Fields() {
		if field.CanInterface() && field.Type().Implements(publisherType) {
			return reflect.ValueOf(field.Interface())
		}
	}
	return reflect.Value{}
}
