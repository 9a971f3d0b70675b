package compat

import (
	"context"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// goChannelName is the router's name for a GoChannel.
const goChannelName = "gochannel.GoChannel"

// publishing is the type of anything that a wrapper could publish to.
var publishing = reflect.TypeFor[interface {
	Publish(topic string, messages ...*message.Message) error
}]()

// IsGoChannel reports whether v is Watermill's in-memory broker. A GoChannel needs special
// care because it reports success for a message that no subscriber has received.
func IsGoChannel(v reflect.Value) bool {
	v = concrete(v)
	if !v.IsValid() {
		return false
	}
	return v.Type().PkgPath() == "github.com/ThreeDotsLabs/watermill/pubsub/gochannel" && v.Type().Name() == "GoChannel"
}

// ReachesGoChannel reports whether pub is a GoChannel or wraps one, as decorators and the
// outbox's publisher do.
func ReachesGoChannel(pub message.Publisher) bool {
	v := reflect.ValueOf(pub)
	if IsGoChannel(v) {
		return true
	}

	isWanted := func(field reflect.Value) bool {
		return field.Type().Implements(publishing) && IsGoChannel(field)
	}
	visitsLeft := limits.MaxWrappers
	_, isFound := findField(v, publishing, isWanted, &visitsLeft)
	return isFound
}

// PublishesToGoChannel reports whether the router names a GoChannel as the publisher of the
// handler that ctx belongs to. Unlike [ReachesGoChannel], it can't see through wrappers.
func PublishesToGoChannel(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == goChannelName
}

// ReadsFromGoChannel is [PublishesToGoChannel] for the handler's subscriber.
func ReadsFromGoChannel(ctx context.Context) bool {
	return message.SubscriberNameFromCtx(ctx) == goChannelName
}
