package idempotencytest

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// rivalOf returns a copy of the event that has another ID, unless the service uses [idempotency.WithKey].
func rivalOf(event *message.Message) *message.Message {
	rival := event.Copy()
	rival.UUID = nextID(event.UUID)
	if id, ok := event.Metadata[idempotency.EventIDMetadata]; ok {
		rival.Metadata.Set(idempotency.EventIDMetadata, nextID(id))
	}
	return rival
}

// maxGuesses limits the runs for a payload that repeats a short ID many times.
const maxGuesses = 8

// guessRivals returns copies of the event for a service whose key function is unknown. Each copy changes one value of the
// metadata or payload that is a part of the event's ID.
func guessRivals(event *message.Message, id string) (rivals []*message.Message) {
	isPart := func(value string) bool {
		return value != "" && strings.Contains(words(id), words(value))
	}
	for _, name := range slices.Sorted(maps.Keys(event.Metadata)) {
		if value := event.Metadata[name]; isPart(value) {
			rival := rivalOf(event)
			rival.Metadata.Set(name, nextID(value))
			rivals = append(rivals, rival)
		}
	}
	payload := string(event.Payload)
	for _, at := range payloadValue.FindAllStringIndex(payload, -1) {
		if value := payload[at[0]:at[1]]; isPart(value) {
			rival := rivalOf(event)
			rival.Payload = []byte(payload[:at[0]] + nextID(value) + payload[at[1]:])
			rivals = append(rivals, rival)
		}
	}
	return rivals[:min(len(rivals), maxGuesses)]
}

var (
	payloadValue = regexp.MustCompile(`[\w-]+`)
	separators   = regexp.MustCompile(`[^[:alnum:]]+`)
)

// words puts a space around each word, so that "1" is not a part of "104".
func words(s string) string { return separators.ReplaceAllString(" "+s+" ", " ") }

// nextID changes the last digit or letter. A number or a UUID keeps its format, because the handler may parse it.
func nextID(id string) string {
	for i, c := range slices.Backward([]byte(id)) {
		for _, ring := range []string{"0123456789", "abcdef", "ABCDEF", "ghijklmnopqrstuvwxyz", "GHIJKLMNOPQRSTUVWXYZ"} {
			if at := strings.IndexByte(ring, c); at >= 0 {
				return id[:i] + string(ring[(at+1)%len(ring)]) + id[i+1:]
			}
		}
	}
	return id + "2"
}
