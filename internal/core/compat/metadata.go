package compat

import (
	"context"
	"maps"
	"reflect"
	"strings"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
)

// These are the metadata keys in which middleware.PoisonQueue records a failure. They repeat that
// package's constants, because importing it would add dependencies. If they ever differ, dead letters
// are no longer recognized.
const (
	poisonedHandlerKey    = "handler_poisoned"
	poisonedTopicKey      = "topic_poisoned"
	poisonedSubscriberKey = "subscriber_poisoned"
	poisonReasonKey       = "reason_poisoned"
)

var poisonKeys = [...]string{poisonedHandlerKey, poisonedTopicKey, poisonedSubscriberKey, poisonReasonKey}

// PoisonMark holds the values of [poisonKeys], to tell a mark that middleware.PoisonQueue sets on a
// message from one that the message already had. A replayed dead letter can fail with the very same
// error, so the two marks may differ only in where their text is stored.
type PoisonMark [len(poisonKeys)]string

// PoisonMarkOf returns msg's current mark. It writes to msg's metadata without changing any value.
func PoisonMarkOf(msg *message.Message) PoisonMark {
	var mark PoisonMark
	if !HasFailed(msg) {
		return mark
	}

	for i, key := range poisonKeys {
		if value := msg.Metadata.Get(key); value != "" {
			mark[i] = strings.Clone(value)
			msg.Metadata.Set(key, mark[i])
		}
	}
	return mark
}

// IsRenewedIn reports whether all of the mark's keys have been set on msg since m was taken.
func (m PoisonMark) IsRenewedIn(msg *message.Message) bool {
	hasText := false
	for i, key := range poisonKeys {
		value, ok := msg.Metadata[key]
		isOld := value != "" && reflect.ValueOf(value).UnsafePointer() == reflect.ValueOf(m[i]).UnsafePointer()
		if !ok || isOld {
			return false
		}
		hasText = hasText || value != ""
	}
	return hasText
}

// PoisonReason returns the error for which middleware.PoisonQueue has marked msg, if any.
func PoisonReason(msg *message.Message) string {
	return msg.Metadata.Get(poisonReasonKey)
}

// IsDeadLetter reports whether middleware.PoisonQueue has marked msg as failed in the handler that
// msg's context belongs to.
func IsDeadLetter(msg *message.Message) bool {
	handler := msg.Metadata.Get(poisonedHandlerKey)
	return handler != "" && handler == message.HandlerNameFromCtx(msg.Context())
}

// HasFailed reports whether middleware.PoisonQueue has marked msg as failed in any handler.
func HasFailed(msg *message.Message) bool {
	_, ok := msg.Metadata[poisonedHandlerKey]
	return ok
}

// HasFailedIn reports whether middleware.PoisonQueue has marked msg as failed in the given handler.
// An empty name counts too, since that's what PoisonQueue records if other middleware has replaced
// the message's context.
func HasFailedIn(msg *message.Message, handler string) bool {
	marked, ok := msg.Metadata[poisonedHandlerKey]
	return ok && (marked == handler || marked == "")
}

// ClearFailure removes PoisonQueue's mark from a replayed dead letter, so that [HasFailedIn] only
// reports a new failure.
func ClearFailure(msg *message.Message, handler string) {
	if !HasFailedIn(msg, handler) {
		return
	}

	msg.Metadata = maps.Clone(msg.Metadata)
	delete(msg.Metadata, poisonedHandlerKey)
}

// Delay holds the values of Watermill's two metadata keys for a delay. Package delays interprets them.
type Delay struct {
	Until string
	For   string
}

// DelayIn returns the delay in metadata, or the zero value if there is none.
func DelayIn(metadata message.Metadata) Delay {
	return Delay{Until: metadata.Get(delay.DelayedUntilKey), For: metadata.Get(delay.DelayedForKey)}
}

// WithDelay returns a copy of msg that has the delay from delay.WithContext, if any, in its
// metadata. A stored message loses its context, so it would otherwise lose the delay too.
func WithDelay(msg *message.Message) *message.Message {
	delayed := msg.CopyWithContext()

	// Publish can't fail, because AllowNoDelay is set.
	_ = delayWriter.Publish("", delayed)
	return delayed
}

// DelayMetadata returns the metadata for the delay that delay.WithContext has put in ctx, if any.
func DelayMetadata(ctx context.Context) message.Metadata {
	probe := &message.Message{Metadata: message.Metadata{}}
	probe.SetContext(ctx)

	// Publish can't fail, because AllowNoDelay is set.
	_ = delayWriter.Publish("", probe)
	return probe.Metadata
}

// delayWriter copies a message's delay from its context to its metadata. Only Watermill's delay
// publisher can read that context value, so we use one that publishes nowhere. NewPublisher never
// returns an error.
var delayWriter, _ = delay.NewPublisher(discardPublisher{}, delay.PublisherConfig{AllowNoDelay: true})

// discardPublisher drops every message.
type discardPublisher struct{}

// Publish implements message.Publisher.
func (discardPublisher) Publish(string, ...*message.Message) error {
	return nil
}

// Close implements message.Publisher.
func (discardPublisher) Close() error {
	return nil
}
