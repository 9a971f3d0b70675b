package parkedevents

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// fingerprintSuffixBytes is the length of the fingerprint suffix that all copies of an event share,
// however their payloads are formatted. It must equal shortDigestSize in internal/core/event, which
// builds the fingerprints.
const fingerprintSuffixBytes = 24

// incomingEvent is an event that's about to be parked, with every column that can be computed
// before its name is locked.
type incomingEvent struct {
	parked.Event
	parked.Failure

	// queueHash is empty if the event belongs to no queue.
	queueHash string

	eventHash   string
	contentHash string
	group       string
	metadata    []byte
	size        usage
}

func newIncomingEvent(e parked.Event, f parked.Failure) incomingEvent {
	failure := normalizeFailure(f)
	metadata := tables.EncodeMetadata(e.Message)
	size := len(e.Key) + len(e.Context) + len(e.Message.UUID) + len(metadata) + len(e.Message.Payload)

	event := incomingEvent{
		Event:       e,
		Failure:     failure,
		eventHash:   hashEvent(e.Name, e.EventID),
		contentHash: hashContent(e),
		group:       errorGroup(failure),
		metadata:    metadata,
		size:        usage{events: 1, bytes: int64(size)},
	}

	hasKeyOrID := e.Key != "" || e.EventID != ""
	if hasKeyOrID && !f.IsAside {
		event.queueHash = hashQueue(e.Name, e.Key, e.EventID)
	}
	return event
}

// normalizeFailure returns the failure as it's stored for the head of a queue. A head has nothing
// to wait behind, so an event that was only stopped by a closed gate is due immediately.
func normalizeFailure(f parked.Failure) parked.Failure {
	if f.State == parked.Behind {
		f.State = parked.Retrying
		f.Error = ""
		f.Delay = 0
	}
	f.Error = truncate(f.Error, maxTextBytes)
	return f
}

// errorGroup returns the ID of the group of similar failures that f belongs to.
//
// Stuck events never share a group with events that may still succeed, even if their errors differ
// only in a status code, because an operator may discard a whole group at once.
func errorGroup(f parked.Failure) string {
	switch {
	case f.State == parked.Stuck:
		return parked.GroupOf(f.Error)
	case f.State == parked.Unavailable && f.Service != "":
		return parked.GroupOfService(f.Service)
	}
	return parked.GroupOf(string(f.State) + ": " + strings.TrimSpace(f.Error))
}

// hashQueue identifies the queue for an ordering key. Without a key, each event ID has its own
// queue.
func hashQueue(name, key, eventID string) string {
	if key == "" {
		return hashParts(name, "event", eventID)
	}
	return hashParts(name, "key", key)
}

// hashEvent identifies the messages that are parked under one name with the same event ID.
func hashEvent(name, eventID string) string {
	return hashParts(name, eventID)
}

// hashContent distinguishes copies of an event from other messages that reuse its event ID.
func hashContent(e parked.Event) string {
	if len(e.Fingerprint) == 0 {
		return hashParts(e.SubscriberID, string(e.Message.Payload))
	}

	suffixStart := max(0, len(e.Fingerprint)-fingerprintSuffixBytes)
	return hashParts(e.SubscriberID, string(e.Fingerprint[suffixStart:]))
}

// hashParts reduces strings of any length to a value that fits in an index. The result is stored,
// so it must never change. A zero byte separates the parts, so only the last one may contain any.
func hashParts(parts ...string) string {
	const hashBytes = 16

	joined := make([]byte, 0, 256) // A constant capacity keeps typical keys on the stack.
	for i, part := range parts {
		if i > 0 {
			joined = append(joined, 0)
		}
		joined = append(joined, part...)
	}

	sum := sha256.Sum256(joined)
	return hex.EncodeToString(sum[:hashBytes])
}
