package warnings

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// checkEventID warns, once per subscriber ID, if the key function has overlooked an ID in the
// message. We can't just switch to that ID, because the stored claims depend on the key function,
// so only the user can change it. plainID is the event ID without a shard suffix.
func (l *Listener) checkEventID(info event.Info, msg *message.Message, plainID string) {
	subscriber := l.subscriber(info.SubscriberID)
	if subscriber.hasLoggedID.Load() {
		return
	}

	warning, ok := l.eventIDWarning(msg, plainID)
	if !ok {
		return
	}

	wasLogged := subscriber.hasLoggedID.Swap(true)
	if !wasLogged {
		l.Logger.Error(logs.RecordMistake(warning.label, warning.line), nil, info.Fields())
	}
}

// idWarning describes an ID that the key function has overlooked.
type idWarning struct {
	label logs.Label
	line  string
}

// eventIDWarning returns the warning for msg's event ID, if it needs one.
func (l *Listener) eventIDWarning(msg *message.Message, plainID string) (idWarning, bool) {
	if l.HasOwnKey {
		return l.byteOrderMarkWarning(msg, plainID)
	}
	return unusedIDWarning(msg)
}

// byteOrderMarkWarning checks whether a byte order mark in the payload changes the ID that the
// user's key function returns.
func (l *Listener) byteOrderMarkWarning(msg *message.Message, plainID string) (idWarning, bool) {
	if !l.Events.BOMChangesID(msg, plainID) {
		return idWarning{}, false
	}

	const line = "idempotency: a byte order mark changes the ID of a CloudEvent, so repeats may be processed twice; " +
		"remove the byte order mark in the producer, or use WithKey(CloudEventKey)"
	return idWarning{label: logs.ByteOrderMark, line: line}, true
}

// unusedIDWarning checks whether the default key function uses the UUID although msg has a better
// ID.
func unusedIDWarning(msg *message.Message) (idWarning, bool) {
	overlooked, suggestedKey := event.SuggestKey(msg)
	if overlooked == "" {
		return idWarning{}, false
	}

	const format = "idempotency: using the UUID although the message has %s, so repeats may be processed twice; " +
		"use WithKey(%s) to deduplicate on that ID, or WithKey(UUIDKey) if resent events keep their UUID"
	return idWarning{label: logs.UnusedID(overlooked), line: fmt.Sprintf(format, overlooked, suggestedKey)}, true
}
