package idempotency

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/oklog/ulid"
)

// TimeFunc returns when an event happened. The time must come from the producer and be the same on every delivery. eventID
// is what the function of [WithKey] returned.
//
// Kafka's own timestamp changes when an event is published again, so an event from a dead-letter topic looks young.
type TimeFunc func(msg *message.Message, eventID string) (time.Time, error)

// MetadataTime returns a function that reads the time from the metadata with the given name, in the format of RFC 3339.
func MetadataTime(name string) TimeFunc {
	return func(msg *message.Message, _ string) (time.Time, error) {
		value, ok := msg.Metadata[name]
		if !ok {
			return time.Time{}, fmt.Errorf("metadata %q is not set", name)
		}
		return time.Parse(time.RFC3339, value)
	}
}

// EventTime is a [TimeFunc]. It reads the time of a CloudEvent, or else the time inside the event ID. UUIDs of version 1, 6 and
// 7 contain one, and ULIDs.
func EventTime(msg *message.Message, eventID string) (time.Time, error) {
	attributes, err := cloudEventAttributes(msg, "time")
	if err != nil {
		return time.Time{}, err
	}
	if value, ok := attributes["time"]; ok {
		return time.Parse(time.RFC3339, value)
	}
	// CloudEventKey puts the source before the ID.
	id := eventID[strings.LastIndexByte(eventID, ' ')+1:]
	if parsed, err := uuid.Parse(id); err == nil {
		switch parsed.Version() {
		case 1, 6, 7:
			return time.Unix(parsed.Time().UnixTime()), nil
		}
	} else if parsed, err := ulid.ParseStrict(id); err == nil {
		return ulid.Time(parsed.Time()), nil
	}
	return time.Time{}, errors.New("the message has no CloudEvents time, and its event ID contains none")
}

// checkHorizon refuses a new event that is so old that its claim may have been purged. An event that has waited in the
// parking lot had no claim when it was parked, so that time does not count.
func (c *config) checkHorizon(msg *message.Message, eventID string, waited time.Duration) error {
	if c.horizon == nil {
		return nil
	}
	var at time.Time
	err := guard(func() (err error) {
		at, err = c.happenedAt(msg, eventID)
		return err
	})
	if err != nil {
		return fmt.Errorf("%w: its time is unknown: %w", ErrTooOld, err)
	}
	if age := time.Since(at); age-waited > *c.horizon {
		return fmt.Errorf("%w: it happened %v ago; the limit is %v", ErrTooOld, age.Round(time.Second), *c.horizon)
	}
	return nil
}
