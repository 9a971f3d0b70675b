package event

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// IDMetadata is the metadata that holds an event's ID by default.
const IDMetadata = "event_id"

// KeyFunc returns the event ID of a message.
type KeyFunc = func(msg *message.Message) (string, error)

// Reader reads messages as the options say.
type Reader struct {
	Key KeyFunc
	// IsDebezium reports whether Key is [DebeziumKey].
	IsDebezium bool
	// ShardSuffix is nil unless the store's event IDs name their shard. No shard sees the claims of another, so copies with different
	// shard keys are different events. If they had one [Key], publishing the messages of one would delete those of the other.
	ShardSuffix func(msg *message.Message) (string, error)
	Comparison
	// Horizon is nil if events of any age are accepted.
	Horizon    *time.Duration
	HappenedAt TimeFunc
}

// ID returns the event ID as the store keeps it, and as the function of WithKey returned it.
func (r *Reader) ID(msg *message.Message) (stored, plain string, err error) {
	plain, err = eventID(r.Key, msg)
	if !r.IsDebezium && errors.Is(err, fault.ErrMissingKey) {
		if _, isChange := parseChange(msg.Payload); isChange {
			err = fmt.Errorf("%w; this is a change of Debezium, so use WithDebezium", err)
		}
	}
	if err != nil || r.ShardSuffix == nil {
		return plain, plain, err
	}
	var suffix string
	err = fault.Guard(func() (err error) {
		suffix, err = r.ShardSuffix(msg)
		return err
	})
	if err != nil {
		// A refused event gets an empty shard key, so that no part of its ID is taken for one.
		return plain + "@", plain, fmt.Errorf("%w: %w", fault.ErrShardKey, err)
	}
	return plain + suffix, plain, nil
}

// MetadataKey is documented in the root package.
func MetadataKey(name string) KeyFunc {
	missing := fmt.Errorf("%w: metadata %q is not set; set it in the producer or use WithKey", fault.ErrMissingKey, name)
	return func(msg *message.Message) (string, error) {
		id, ok := msg.Metadata[name]
		if !ok {
			return "", missing
		}
		return id, nil
	}
}

// UUIDKey is documented in the root package.
func UUIDKey(msg *message.Message) (string, error) {
	if msg.UUID == "" {
		return "", fmt.Errorf("%w: the message has no UUID; set one in the producer or use WithKey", fault.ErrMissingKey)
	}
	return msg.UUID, nil
}

// FirstKey is documented in the root package.
func FirstKey(fns ...KeyFunc) KeyFunc {
	first := func(msg *message.Message) (string, error) {
		var missing []error
		for _, fn := range fns {
			id, err := fn(msg)
			if !errors.Is(err, fault.ErrMissingKey) {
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

// DefaultKey fits producers that know nothing of this package.
var DefaultKey = FirstKey(MetadataKey(IDMetadata), UUIDKey)

// unreadableMarks is the metadata in which a subscriber reports that it could not decode a message.
var unreadableMarks = []string{"idempotency_unreadable", "kafka_unreadable"}

// eventID calls fn and checks the ID. A message that was not decoded has none, so its bytes never reach a handler.
func eventID(fn KeyFunc, msg *message.Message) (id string, err error) {
	for _, mark := range unreadableMarks {
		if cause, ok := msg.Metadata[mark]; ok {
			return "", fmt.Errorf("%w: the subscriber cannot decode the message: %s", fault.ErrMissingKey, cause)
		}
	}
	err = fault.Guard(func() error {
		id, err = fn(msg)
		return err
	})
	if err == nil {
		err = CheckID(id, limits.MaxEventIDLength)
	}
	switch {
	case err == nil:
		return id, nil
	case errors.Is(err, fault.ErrMissingKey):
		// The values stay out of the error, because they may be secret.
		return "", fmt.Errorf("%w; the message's metadata has the names %.64q", err, slices.Sorted(maps.Keys(msg.Metadata)))
	case errors.Is(err, fault.ErrInvalidKey):
		return "", err
	}
	return "", fmt.Errorf("%w: %w", fault.ErrInvalidKey, err)
}

// CheckID refuses what some database cannot store.
func CheckID(id string, limit int) error {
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
