package compat

import (
	"context"
	"fmt"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file recognizes Watermill's handlers, publishers and subscribers by name. Watermill exports
// no constants for these names, and a name is all that a message's context reveals. If one changes,
// that handler or broker gets no special treatment. A message that's requeued twice is then
// dropped as a duplicate, and messages returned to a GoChannel during a shutdown are lost.

// These are the handler names that Watermill's Forwarder and Requeuer use.
const (
	forwarderHandler = "events_forwarder"
	requeuerHandler  = "requeuer"
)

// These are the names that the router gives publishers and subscribers, based on their types.
const (
	disabledPublisherName = "message.disabledPublisher"
	nilPublisherName      = "<nil>"
	goChannelName         = "gochannel.GoChannel"
)

const goChannelPackage = "github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

// IsRelay reports whether a handler belongs to Watermill's Forwarder or Requeuer, whose messages
// must not be deduplicated. The Forwarder's messages are only envelopes for other messages, and the
// Requeuer has to pass a message on every time it arrives.
//
// A Forwarder with a custom name looks like any other handler, so the user has to leave it out of
// Install.
func IsRelay(handler string) bool {
	return handler == forwarderHandler || handler == requeuerHandler
}

// IsDisabled reports whether pub is the placeholder that the router gives a consumer handler.
func IsDisabled(pub message.Publisher) bool {
	return fmt.Sprintf("%T", pub) == disabledPublisherName
}

// HasNoPublisher reports whether the router would refuse to publish messages for the handler that
// ctx belongs to.
func HasNoPublisher(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == disabledPublisherName || HasNilPublisher(ctx)
}

// HasNilPublisher reports whether the handler that ctx belongs to has a nil publisher, which leaves
// the router nothing to decorate or close.
func HasNilPublisher(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == nilPublisherName
}

// IsGoChannel reports whether v is Watermill's in-memory broker. A GoChannel needs special care
// because it reports success for a message that no subscriber has received.
func IsGoChannel(v reflect.Value) bool {
	v = concrete(v)
	if !v.IsValid() {
		return false
	}
	return v.Type().PkgPath() == goChannelPackage && v.Type().Name() == "GoChannel"
}

// PublishesToGoChannel reports whether the router names a GoChannel as the publisher of the handler
// that ctx belongs to. Unlike [ReachesGoChannel], it can't see through wrappers.
func PublishesToGoChannel(ctx context.Context) bool {
	return message.PublisherNameFromCtx(ctx) == goChannelName
}

// ReadsFromGoChannel is [PublishesToGoChannel] for the handler's subscriber.
func ReadsFromGoChannel(ctx context.Context) bool {
	return message.SubscriberNameFromCtx(ctx) == goChannelName
}
