package compat

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These are the private context keys under which the router describes a handler.
var (
	subscriberNameKey = keyOf(message.SubscriberNameFromCtx)
	handlerNameKey    = keyOf(message.HandlerNameFromCtx)
	subscribeTopicKey = keyOf(message.SubscribeTopicFromCtx)
)

// WithHandler adds a handler's name and topic to ctx, as the router does for a subscriber's messages.
func WithHandler(ctx context.Context, handler, topic string) context.Context {
	return context.WithValue(context.WithValue(ctx, handlerNameKey, handler), subscribeTopicKey, topic)
}

// keyOf returns the private context key that one of Watermill's accessors looks up.
func keyOf(accessor func(context.Context) string) any {
	recorder := &keyRecorder{Context: context.Background()}
	accessor(recorder)
	return recorder.key
}

// keyRecorder remembers the key that's looked up in it.
type keyRecorder struct {
	context.Context //nolint:containedctx // It's a context itself.

	key any
}

// Value implements context.Context.
func (r *keyRecorder) Value(key any) any {
	r.key = key
	return nil
}
