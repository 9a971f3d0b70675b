package warnings

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// checkEventID warns, once per subscriber ID, if the key function has overlooked an ID in the
// message. We can't just switch to that ID, because the stored claims depend on the key function,
// so only the user can change it.
func (l *Listener) checkEventID(info event.Info, msg *message.Message, plainID string) {
	subscriber := l.subscriber(info.SubscriberID)
	if subscriber.hasLoggedID.Load() {
		return
	}

	label, line := l.eventIDWarning(msg, plainID)
	if line == "" {
		return
	}

	wasLogged := subscriber.hasLoggedID.Swap(true)
	if !wasLogged {
		l.Logger.Error(logs.Mistake(label, line), nil, info.Fields())
	}
}

// eventIDWarning returns the warning for msg's event ID, or an empty line if the ID looks right.
func (l *Listener) eventIDWarning(msg *message.Message, plainID string) (label logs.Label, line string) {
	if l.HasOwnKey {
		if !l.Events.BOMChangesID(msg, plainID) {
			return "", ""
		}
		return logs.ByteOrderMark, "idempotency: a byte order mark changes the ID of a CloudEvent, " +
			"so repeats may be processed twice; remove the mark in the producer, or set WithKey(CloudEventKey)"
	}

	overlooked, suggestedKey := event.SuggestKey(msg)
	if overlooked == "" {
		return "", ""
	}

	const format = "idempotency: using the UUID although the message has %s, so repeats may be processed twice; " +
		"set WithKey(%s), or WithKey(UUIDKey) if repeats keep their UUID"
	return logs.UnusedID(overlooked), fmt.Sprintf(format, overlooked, suggestedKey)
}
