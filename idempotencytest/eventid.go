package idempotencytest

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	coreevent "github.com/watermill-idempotency/idempotency/internal/core/event"
)

// maxGuesses limits the number of runs when a short event ID occurs many times in a payload.
const maxGuesses = 8

var (
	payloadToken  = regexp.MustCompile(`[\w-]+`)
	wordSeparator = regexp.MustCompile(`[^[:alnum:]]+`)
)

// copyWithNewID returns a copy of the event that the middleware treats as a different event, unless
// the service uses [idempotency.WithKey].
func copyWithNewID(event *message.Message) *message.Message {
	eventCopy := event.Copy()
	eventCopy.UUID = nextID(event.UUID)
	if id, ok := event.Metadata[idempotency.EventIDMetadata]; ok {
		eventCopy.Metadata.Set(idempotency.EventIDMetadata, nextID(id))
	}

	// The middleware refuses a message whose own ID, such as a CloudEvent's, no longer matches its
	// UUID.
	byDefault := coreevent.Reader{IsDefaultKey: true}
	if byDefault.CheckOwnID(event, nil) == nil && byDefault.CheckOwnID(eventCopy, nil) != nil {
		eventCopy.Metadata.Set(idempotency.EventIDMetadata, eventCopy.UUID)
	}
	return eventCopy
}

// guessCopiesWithNewID is the fallback for a service that uses [idempotency.WithKey]. The key
// function is unknown, but the eventID that it returned probably consists of values from the
// metadata or the payload. Each copy changes one such value.
func guessCopiesWithNewID(event *message.Message, eventID string) []*message.Message {
	var copies []*message.Message

	for _, name := range slices.Sorted(maps.Keys(event.Metadata)) {
		if value := event.Metadata[name]; containsWords(eventID, value) {
			eventCopy := copyWithNewID(event)
			eventCopy.Metadata.Set(name, nextID(value))
			copies = append(copies, eventCopy)
		}
	}

	payload := string(event.Payload)
	for _, match := range payloadToken.FindAllStringIndex(payload, -1) {
		start := match[0]
		end := match[1]
		if value := payload[start:end]; containsWords(eventID, value) {
			eventCopy := copyWithNewID(event)
			eventCopy.Payload = []byte(payload[:start] + nextID(value) + payload[end:])
			copies = append(copies, eventCopy)
		}
	}

	return copies[:min(len(copies), maxGuesses)]
}

// containsWords reports whether value occurs in id as whole words, so "1" is found in "order-1" but
// not in "104".
func containsWords(id, value string) bool {
	return value != "" && strings.Contains(padWords(id), padWords(value))
}

func padWords(s string) string {
	return wordSeparator.ReplaceAllString(" "+s+" ", " ")
}

// nextID changes the last digit or letter of id. The character stays within its class, so that a
// handler can still parse a number or a UUID.
func nextID(id string) string {
	classes := []string{"0123456789", "abcdef", "ABCDEF", "ghijklmnopqrstuvwxyz", "GHIJKLMNOPQRSTUVWXYZ"}

	for i, char := range slices.Backward([]byte(id)) {
		for _, class := range classes {
			if index := strings.IndexByte(class, char); index >= 0 {
				next := class[(index+1)%len(class)]
				return id[:i] + string(next) + id[i+1:]
			}
		}
	}
	return id + "2"
}
