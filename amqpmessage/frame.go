package amqpmessage

import (
	"fmt"
	"unicode/utf8"

	amqp091 "github.com/rabbitmq/amqp091-go"
)

// These sizes are in bytes.
const (
	defaultFrameMax = 128 << 10

	// frameReserve leaves room for the framing itself, and for the headers in which RabbitMQ counts
	// deliveries.
	frameReserve = 1 << 10

	// deathReserve leaves room for the x-death header, to which RabbitMQ adds an entry for each
	// queue that dead-letters the message.
	deathReserve = 8 << 10

	// headerOverhead covers the length of a header's name (1), and the type (1) and length (4) of
	// its value.
	headerOverhead = 6

	// propertyOverhead covers a property's length.
	propertyOverhead = 1
)

// deathReserveDivisor keeps deathReserve from taking more than a quarter of a small frame.
const deathReserveDivisor = 4

// Watermill writes handlers' errors to these headers.
const (
	poisonReasonHeader = "reason_poisoned"
	replyErrorHeader   = "_watermill_requestreply_error"
)

// fitInFrame makes sure that a message's headers and properties fit in a single frame, since an
// oversized frame closes the connection of anyone who publishes or receives it. It truncates
// Watermill's error headers if necessary, and returns an error if that isn't enough.
func fitInFrame(publishing *amqp091.Publishing, frameMax int) error {
	// Error text can be cut, so it also makes way for future x-death entries.
	targetSize := frameMax - min(deathReserve, frameMax/deathReserveDivisor)
	for _, name := range []string{poisonReasonHeader, replyErrorHeader} {
		if text, ok := publishing.Headers[name].(string); ok {
			excess := metadataSize(publishing) - targetSize
			publishing.Headers[name] = shorten(text, excess)
		}
	}

	// Other metadata can't be cut, so it only has to leave the smaller reserve.
	if metadataSize(publishing)+frameReserve > frameMax {
		name, size := longestHeader(publishing.Headers)
		return fmt.Errorf("amqpmessage: the message's metadata is too large for RabbitMQ; "+
			"its largest entry is %q (%d bytes), so move that to the payload; if the message is in an outbox, "+
			"remove the entry with idempotency correct-outbox OUTBOX NUMBER --remove-metadata NAME",
			name, size)
	}
	return nil
}

// metadataSize returns how many bytes a message's headers and properties take up in a frame.
func metadataSize(p *amqp091.Publishing) int {
	size := 0
	for name, value := range p.Headers {
		text, _ := value.(string) // Marshal sets only strings.
		size += len(name) + len(text) + headerOverhead
	}

	properties := []string{p.MessageId, p.CorrelationId, p.Type, p.AppId, p.ContentType, p.ContentEncoding, p.ReplyTo}
	for _, property := range properties {
		size += len(property) + propertyOverhead
	}
	return size
}

// shorten makes text at least excess bytes shorter, or as short as it can, by replacing its end
// with a marker. It never splits a UTF-8 character.
func shorten(text string, excess int) string {
	const marker = "... (shortened)"
	if excess <= 0 || len(text) <= len(marker) {
		return text
	}

	end := max(0, len(text)-excess-len(marker))
	for end > 0 && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + marker
}

// longestHeader returns the name of the header with the longest value, and that value's size.
func longestHeader(headers amqp091.Table) (longest string, size int) {
	for name, value := range headers {
		if text, ok := value.(string); ok && len(text) > size {
			longest = name
			size = len(text)
		}
	}
	return longest, size
}
