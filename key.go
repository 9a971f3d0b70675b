package idempotency

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// EventIDMetadata is the metadata that holds an event's ID by default. Set it in producers that may publish an event again
// as a new message.
const EventIDMetadata = "event_id"

// KeyFunc returns the event ID of a message. The same event must give the same ID on every delivery. It returns an error
// that wraps [ErrMissingKey] if the message has none, so that [FirstKey] tries the next function.
type KeyFunc func(msg *message.Message) (string, error)

// MetadataKey returns a function that reads the event ID from the metadata with the given name.
func MetadataKey(name string) KeyFunc {
	missing := fmt.Errorf("%w: metadata %q is not set; set it in the producer or use WithKey", ErrMissingKey, name)
	return func(msg *message.Message) (string, error) {
		id, ok := msg.Metadata[name]
		if !ok {
			return "", missing
		}
		return id, nil
	}
}

// UUIDKey is a [KeyFunc] that returns the message's UUID. Watermill's publishers set it, and producers without Watermill
// leave it empty. Watermill's CQRS marshalers make a new one each time an event is published.
func UUIDKey(msg *message.Message) (string, error) {
	if msg.UUID == "" {
		return "", fmt.Errorf("%w: the message has no UUID; set one in the producer or use WithKey", ErrMissingKey)
	}
	return msg.UUID, nil
}

// FirstKey returns a function that tries several functions in order. It returns the first event ID that is present, even if
// that ID is invalid.
func FirstKey(fns ...KeyFunc) KeyFunc {
	first := func(msg *message.Message) (string, error) {
		var missing []error
		for _, fn := range fns {
			id, err := fn(msg)
			if !errors.Is(err, ErrMissingKey) {
				return id, err
			}
			missing = append(missing, err)
		}
		return "", errors.Join(missing...)
	}
	return func(msg *message.Message) (string, error) {
		// In older releases, CloudEventKey found no ID behind a byte order mark. The ID that they stored instead must still win.
		if hasBOM(msg) && !isReadAsBefore(msg) {
			if id, err := eventID(first, readAsBefore(msg)); err == nil {
				return id, nil
			}
		}
		return first(msg)
	}
}

// defaultKey fits producers that know nothing of this package.
var defaultKey = FirstKey(MetadataKey(EventIDMetadata), UUIDKey)

// eventID calls fn and checks the ID. A message that was not decoded has none, so its bytes never reach a handler.
func eventID(fn KeyFunc, msg *message.Message) (id string, err error) {
	for _, mark := range unreadableMarks {
		if cause, ok := msg.Metadata[mark]; ok {
			return "", fmt.Errorf("%w: the subscriber cannot decode the message: %s", ErrMissingKey, cause)
		}
	}
	err = guard(func() error {
		id, err = fn(msg)
		return err
	})
	if err == nil {
		err = checkID(id, MaxEventIDLength)
	}
	switch {
	case err == nil:
		return id, nil
	case errors.Is(err, ErrMissingKey):
		// The values stay out of the error, because they may be secret.
		return "", fmt.Errorf("%w; the message's metadata has the names %.64q", err, slices.Sorted(maps.Keys(msg.Metadata)))
	case errors.Is(err, ErrInvalidKey):
		return "", err
	}
	return "", fmt.Errorf("%w: %w", ErrInvalidKey, err)
}

// subscriberIDOf returns the subscriber ID that the options give to a handler.
func (c *config) subscriberIDOf(handler string) (string, error) {
	id := handler
	switch {
	case c.subscriberID != nil:
		id = *c.subscriberID
	case handler == "":
		return "", fmt.Errorf("%w: no router names this handler; use WithSubscriberID", ErrSetup)
	case c.subscriberIDs != nil:
		if id = c.subscriberIDs[handler]; id == "" {
			return "", fmt.Errorf("%w: handler %q is not in WithSubscriberIDs; add it, with its old ID if you renamed it", ErrSetup, handler)
		}
	case c.subscriberPrefix != nil:
		id = *c.subscriberPrefix + handler
	}
	if err := checkID(id, MaxSubscriberIDLength); err != nil {
		return "", fmt.Errorf("%w: subscriber ID %q: %w; use WithSubscriberID", ErrSetup, id, err)
	}
	return id, nil
}

// checkID refuses what some database cannot store.
func checkID(id string, limit int) error {
	switch {
	case id == "":
		return errors.New("it is empty")
	case len(id) > limit:
		return fmt.Errorf("it has %d bytes; the limit is %d", len(id), limit)
	case strings.IndexByte(id, 0) >= 0:
		return errors.New("it contains a NUL byte")
	case !utf8.ValidString(id):
		return errors.New("it is not valid UTF-8")
	}
	return nil
}
