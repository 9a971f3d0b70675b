package idempotency

import (
	"bytes"
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/canonical"
	"github.com/watermill-idempotency/idempotency/internal/unjoined"
)

// This file warns of subscribers that look protected and are not.

// warnings keeps each warning to one log line for a subscriber.
type warnings struct {
	hasLoggedContext, hasLoggedID atomic.Bool

	statements unjoined.Watcher
}

func (m *Middleware) warningsOf(subscriberID string) *warnings {
	w, _ := m.warnings.LoadOrStore(subscriberID, &warnings{})
	return w.(*warnings) //nolint:forcetypeassert // Nothing else is stored.
}

// watchHandler calls the handler, and logs if it runs a statement on the store's DB without its context.
func (d *delivery) watchHandler(tc *txContext) (produced []*message.Message, err error) {
	w := d.registration.warnings
	if w.hasLoggedContext.Load() {
		return d.next(d.msg)
	}
	w.statements.Watch(tc.tx, func() { produced, err = d.next(d.msg) }, func(place string) {
		if w.hasLoggedContext.Swap(true) {
			return
		}
		fields := d.fields()
		fields["statement_at"] = place
		d.m.logger.Error("idempotency: statement ran without the message's context, outside the event's transaction; "+
			"pass msg.Context(), in GORM with db.WithContext", nil, fields)
	})
	return produced, err
}

// warnOfUnusedID logs if the key has passed over an ID of the message. Stored claims depend on the key, so only the user can
// change it.
func (d *delivery) warnOfUnusedID() {
	w := d.registration.warnings
	if w.hasLoggedID.Load() {
		return
	}
	var warning string
	if d.m.hasOwnKey {
		if d.bomChangesID() {
			warning = "idempotency: a byte order mark changes the ID of a CloudEvent, so repeats may be processed twice; " +
				"remove the mark in the producer, or set WithKey(CloudEventKey)"
		}
	} else if found, key := unusedID(d.msg); found != "" {
		warning = fmt.Sprintf("idempotency: using the UUID although the message has %s, so repeats may be processed twice; "+
			"set WithKey(%s), or WithKey(UUIDKey) if repeats keep their UUID", found, key)
	}
	if warning != "" && !w.hasLoggedID.Swap(true) {
		d.m.logger.Error(warning, nil, d.fields())
	}
}

// bomChangesID reports whether a structured CloudEvent would have another ID without its byte order mark, as with [FirstKey].
func (d *delivery) bomChangesID() bool {
	if !hasBOM(d.msg) || !mayBeStructured(d.msg.Payload) {
		return false
	}
	plain := d.msg.Copy()
	plain.SetContext(d.msg.Context())
	plain.Payload = canonical.TrimStart(plain.Payload)
	id, err := eventID(d.m.key, plain)
	return err == nil && id != d.plainID
}

// unusedID describes an event ID that the default key does not take, and the [KeyFunc] for it. It finds none if the UUID is
// such an ID.
func unusedID(msg *message.Message) (found, key string) {
	if msg.Metadata[EventIDMetadata] != "" {
		return "", ""
	}
	var first string
	for name, value := range msg.Metadata {
		switch {
		case value == "" || !isIDName(name):
		case strings.EqualFold(value, msg.UUID):
			return "", ""
		case first == "" || name < first:
			first = name
		}
	}
	if first == "" {
		// Parsing every payload would slow down healthy events. If a CloudEvent contains the UUID, its repeats keep that UUID.
		if mayBeStructured(msg.Payload) && !bytes.Contains(msg.Payload, []byte(`"`+msg.UUID+`"`)) {
			if id, err := CloudEventKey(msg); err == nil && !strings.HasSuffix(id, " "+msg.UUID) {
				return "a CloudEvents ID", "CloudEventKey"
			}
		}
		return "", ""
	}
	found = fmt.Sprintf("metadata %q", first)
	if _, err := CloudEventKey(msg); err == nil {
		return found, "CloudEventKey"
	}
	return found, fmt.Sprintf("MetadataKey(%q)", first)
}

// isIDName reports whether producers use the name for an event's ID, in any case and with any separators. Names such as
// Idempotency-Key and Message-Id do not count, because correct services copy them from one request or mail onto several events.
func isIDName(name string) bool {
	letters := make([]byte, 0, 64)
	for _, c := range []byte(name) {
		switch {
		case 'A' <= c && c <= 'Z':
			letters = append(letters, c-'A'+'a')
		case c != '-' && c != '_' && c != '.' && c != ':':
			letters = append(letters, c)
		}
	}
	switch string(letters) {
	case "eventid", "xeventid", "eventuuid", "xeventuuid", "ceid", "cloudeventsid":
		return true
	}
	return false
}
