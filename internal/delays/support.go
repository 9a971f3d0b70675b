package delays

import (
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// Support describes what a publisher does with a message's delay.
//
// The outbox declares its support in a field of this type. Unlike a method, a field can be found
// behind the user's decorators, and doesn't become part of the public API.
type Support uint8

const (
	// Unknown means that the publisher may or may not delay messages. That includes an outbox that
	// leaves delays to its own publisher.
	Unknown Support = iota

	// Ignored means that the publisher sends every message immediately, or is an outbox that
	// refuses delays.
	Ignored

	// Honored means that the publisher is an outbox with WithDelays.
	Honored
)

// SupportOf classifies a publisher. It finds an outbox behind any decorators.
func SupportOf(publisher message.Publisher) Support {
	declared, isOutbox := compat.PublisherField(publisher, reflect.TypeFor[Support]())

	switch {
	case isOutbox:
		return Support(declared.Uint()) //nolint:gosec // The field is a Support.
	case compat.IgnoresDelays(publisher):
		return Ignored
	default:
		return Unknown
	}
}
