package swarm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// This file follows the messages that have no event ID. Each correction gives such a message another one.

// givenPrefix begins a payload that is also the event ID.
const givenPrefix = "given-"

// eventID is the service's function for WithKey.
func eventID(msg *message.Message) (string, error) {
	if bytes.HasPrefix(msg.Payload, []byte(givenPrefix)) {
		return string(msg.Payload), nil
	}
	return idempotency.FirstKey(idempotency.MetadataKey(idempotency.EventIDMetadata), idempotency.UUIDKey)(msg)
}

// nameOf returns what follows the handler in the subject of a message. Without a UUID, that is its payload.
func nameOf(msg *message.Message) string { return cmp.Or(msg.UUID, string(msg.Payload)) }

func wasUnnamed(eventID string) bool { return eventID == "" || strings.HasPrefix(eventID, givenPrefix) }

// handleUnnamed is slow and often fails, so that the person can act again while it runs, or afterwards.
func (in *instance) handleUnnamed(handler string, msg *message.Message) (produced []*message.Message, err error) {
	if err := in.write(msg.Context(), fmt.Sprintf("insert into unnamed values ('%s/%s')", handler, msg.Metadata["original"])); err != nil {
		return nil, err
	}
	if in.strikes(missingIDs, 2) {
		return nil, errFlaw
	}
	if in.has(returns) {
		produced = append(produced, message.NewMessage(unnamedReply, nil))
	}
	return produced, sleep(msg.Context(), in.upTo(missingIDs, in.unit))
}

// unnamedReply is the UUID of the message that handleUnnamed returns.
const unnamedReply = "reply"

// publishUnnamedReply fails throughout the storm. So the row stays parked after its commit, and meets crashes and further corrections.
func (p publisher) publishUnnamedReply() error {
	if !p.isStormy.Load() {
		return nil
	}
	if p.has(hangingPublisher) {
		_ = sleep(p.alive, hangTime)
	}
	return errors.New("the broker has no queue for replies yet")
}

func (s *snapshot) findIgnoredUnnamed() (string, []string) {
	for _, handler := range s.handlers {
		subject, sent := handler+"/", len(s.all(sentWithoutID))
		parked := slices.DeleteFunc(s.find(failed, subject), func(e entry) bool { return e.detail != andParked })
		if seen := len(s.find(deadLetter, subject)) + len(parked); seen < sent {
			return fmt.Sprint(handler, " has shown ", seen, " of ", sent), []string{subject}
		}
	}
	return "", nil
}

func (s *snapshot) findDoubledUnnamed() (string, []string) {
	for _, row := range s.person.query("select subject from unnamed group by subject having count(*) > 1") {
		if !s.mayBeParkedTwice(row[0]) {
			return row[0] + " has taken effect twice", row
		}
	}
	return "", nil
}

// mayBeParkedTwice reports whether the broker has redelivered a message, or parking has tried again to store it. Without an ID, nothing
// shows that it is a copy, as docs/limits.md says.
func (s *snapshot) mayBeParkedTwice(subject string) bool {
	handler, payload, _ := strings.Cut(subject, "/")
	deliveries := slices.DeleteFunc(s.find(received, handler+"/"), func(e entry) bool { return e.detail != payload })
	return len(deliveries) > 1 || s.wasOpenDuring(subject, s.find(retried, handler+"/")...)
}
