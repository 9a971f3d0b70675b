package idempotency

import (
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/unjoined"
)

// This file warns of subscribers that look protected and are not.

// warnings keeps each warning to one log line for a subscriber.
type warnings struct {
	hasLoggedContext, hasLoggedID, hasReadPayload atomic.Bool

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

// warnOfUnusedID logs if the default key has taken the UUID of a message that has another ID. Stored claims depend on the key, so
// only the user can change it.
func (d *delivery) warnOfUnusedID() {
	w := d.registration.warnings
	if d.m.hasOwnKey || d.msg.Metadata[EventIDMetadata] != "" || w.hasLoggedID.Load() {
		return
	}
	found, key := unusedID(d.msg)
	// Parsing every payload would slow down healthy events.
	if found == "" && !w.hasReadPayload.Swap(true) {
		if id, err := CloudEventKey(d.msg); err == nil && !strings.HasSuffix(id, " "+d.msg.UUID) {
			found, key = "a CloudEvents ID", "CloudEventKey"
		}
	}
	if found != "" && !w.hasLoggedID.Swap(true) {
		d.m.logger.Error(fmt.Sprintf("idempotency: using the UUID although the message has %s, so repeats may be processed twice; "+
			"set WithKey(%s), or WithKey(UUIDKey) if repeats keep their UUID", found, key), nil, d.fields())
	}
}

// unusedID describes metadata that looks like an event ID, and the [KeyFunc] for it. It finds none if the UUID is such an ID.
func unusedID(msg *message.Message) (found, key string) {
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
		return "", ""
	}
	found = fmt.Sprintf("metadata %q", first)
	if _, err := CloudEventKey(msg); err == nil {
		return found, "CloudEventKey"
	}
	return found, fmt.Sprintf("MetadataKey(%q)", first)
}

// isIDName reports whether producers use the name for an event's ID, in any case and with any separators.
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
	case "eventid", "xeventid", "eventuuid", "xeventuuid", "ceid", "cloudeventsid", "idempotencykey", "xidempotencykey":
		return true
	}
	return false
}
