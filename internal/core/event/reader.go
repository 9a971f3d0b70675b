package event

import (
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// emptyShardSuffix is the shard suffix for an event whose shard key can't be determined. Without a
// suffix, part of an event ID that contains "@" would be mistaken for the shard key.
const emptyShardSuffix = "@"

// Reader determines a message's event ID, fingerprint and age according to the middleware's
// options.
type Reader struct {
	Comparison

	// Key extracts the event ID.
	Key KeyFunc

	// IsDefaultKey reports whether Key is [DefaultKey] because the user hasn't chosen one.
	IsDefaultKey bool

	// IsDebezium reports whether Key is [DebeziumKey].
	IsDebezium bool

	// ShardSuffix returns the suffix that adds a message's shard key to its event ID. It's nil
	// unless the store is sharded.
	//
	// Shards can't see each other's claims, so two messages with the same ID but different shard
	// keys are separate events. If they shared a [Key], publishing one event's returned messages
	// would delete the other's too.
	ShardSuffix func(msg *message.Message) (string, error)

	// HasRetention reports whether the middleware deletes old claims.
	HasRetention bool

	// SubscriberPrefix is what turns a handler's name into its subscriber ID by default.
	SubscriberPrefix string

	// Horizon is the maximum age of a new event, or nil if there's no limit.
	Horizon *time.Duration

	// HappenedAt returns the time that an event's age is measured from. It's used only if Horizon
	// is set.
	HappenedAt TimeFunc
}

// ID holds the two forms of an event ID. They're equal unless the store is sharded.
type ID struct {
	// Plain is what the key function returned.
	Plain string

	// Stored is Plain followed by the shard suffix, if there is one.
	Stored string
}

// ID returns a message's event ID.
//
// If only the shard key can't be determined, ID returns both forms along with the error, so that
// the refused event can still be identified.
func (r *Reader) ID(msg *message.Message) (ID, error) {
	plain, err := extractID(r.Key, msg)
	if err != nil {
		return ID{}, r.addDebeziumHint(msg, err)
	}
	if r.ShardSuffix == nil {
		return ID{Plain: plain, Stored: plain}, nil
	}

	var suffix string
	err = fault.Guard(func() (err error) {
		suffix, err = r.ShardSuffix(msg)
		return err
	})
	if err != nil {
		return ID{Plain: plain, Stored: plain + emptyShardSuffix}, fmt.Errorf("%w: %w", fault.ErrShardKey, err)
	}
	return ID{Plain: plain, Stored: plain + suffix}, nil
}

// Fingerprint is like [Comparison.Fingerprint], but returns the same constant for all Debezium
// change events. Their payloads can't be compared, because a resent change has new timestamps, and
// the event ID already covers the row data.
func (r *Reader) Fingerprint(msg *message.Message) ([]byte, error) {
	if r.IsDebezium && !hasMetadata(msg, debeziumOutboxHeader) {
		// With a nil fingerprint, parking would fall back to comparing payloads and store a resent
		// change twice.
		return []byte{kindContentInID}, nil
	}
	return r.Comparison.Fingerprint(msg)
}

// CheckAge returns [fault.ErrTooOld] if an event is older than the horizon or its age is unknown.
// Such an event may look new only because its claim has been purged.
//
// The time that the event spent parked doesn't count toward its age, because the event is known to
// have had no claim when it was parked.
func (r *Reader) CheckAge(msg *message.Message, eventID string, parkedFor time.Duration) error {
	if r.Horizon == nil {
		return nil
	}

	var happenedAt time.Time
	err := fault.Guard(func() (err error) {
		happenedAt, err = rejectFuture(r.HappenedAt(msg, eventID))
		return err
	})
	if err != nil {
		return fmt.Errorf("%w: its time is unknown, so it's assumed to be too old: %w", fault.ErrTooOld, err)
	}

	age := time.Since(happenedAt)
	if age-parkedFor > *r.Horizon {
		return fmt.Errorf("%w: it happened %v ago, but the limit is %v; "+
			"its claim may have been deleted, so check your own data to see whether it was processed",
			fault.ErrTooOld, age.Round(time.Second), *r.Horizon)
	}
	return nil
}

// addDebeziumHint extends err to suggest WithDebezium if the event ID is missing from what turns
// out to be a Debezium change event.
func (r *Reader) addDebeziumHint(msg *message.Message, err error) error {
	if r.IsDebezium || !errors.Is(err, fault.ErrMissingKey) {
		return err
	}
	if _, ok := parseChangeEvent(msg.Payload); !ok {
		return err
	}
	return fmt.Errorf("%w; the message looks like a Debezium change event, so use WithDebezium", err)
}
