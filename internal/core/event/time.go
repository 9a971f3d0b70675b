package event

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/oklog/ulid"
)

// maxTimeAhead is how far in the future an event's time may be. It allows for a producer that
// labels its local time as UTC.
const maxTimeAhead = 24 * time.Hour

// TimeFunc returns the time an event occurred.
type TimeFunc = func(msg *message.Message, eventID string) (time.Time, error)

// MetadataTime returns a [TimeFunc] that reads a timestamp from the named metadata key.
func MetadataTime(name string) TimeFunc {
	return func(msg *message.Message, _ string) (time.Time, error) {
		value, ok := msg.Metadata[name]
		if !ok {
			return time.Time{}, fmt.Errorf("metadata %q is not set", name)
		}
		return parseTimestamp(value)
	}
}

// Time implements the root package's EventTime. It tries the CloudEvents time attribute first, then
// the timestamp embedded in the event ID, and finally the time of a Debezium change.
func Time(msg *message.Message, eventID string) (time.Time, error) {
	return rejectFuture(findTime(msg, eventID))
}

// rejectFuture turns a [TimeFunc]'s result into an error if no event can have happened at that
// time, as when a GUID only resembles a time-based UUID.
func rejectFuture(happenedAt time.Time, err error) (time.Time, error) {
	if err == nil && time.Until(happenedAt) > maxTimeAhead {
		return time.Time{}, errors.New("the event's time is more than a day in the future; " +
			"have the producer set a timestamp, and read it with MetadataTime")
	}
	return happenedAt, err
}

func findTime(msg *message.Message, eventID string) (time.Time, error) {
	attributes, err := cloudEventAttributes(msg, "time")
	if errors.Is(err, errInvalidJSON) {
		if inferred, ok := inferTime(msg, eventID); ok {
			return inferred, nil
		}
		return time.Time{}, fmt.Errorf("the event ID doesn't contain a timestamp, and %w", err)
	}
	if err != nil {
		return time.Time{}, err
	}

	if value, ok := attributes["time"]; ok {
		return parseTimestamp(value)
	}
	if inferred, ok := inferTime(msg, eventID); ok {
		return inferred, nil
	}
	return time.Time{}, errors.New("the message has no CloudEvents time attribute, " +
		"and its event ID doesn't contain a timestamp")
}

// inferTime finds the time of an event that has no CloudEvents time attribute.
func inferTime(msg *message.Message, eventID string) (time.Time, bool) {
	if embedded, ok := timeFromID(eventID); ok {
		return embedded, true
	}
	if change, ok := parseChangeEvent(msg.Payload); ok && change.Source.ChangedMillis > 0 {
		return time.UnixMilli(change.Source.ChangedMillis), true
	}
	return time.Time{}, false
}

// timeFromID returns the timestamp embedded in an event ID that's a ULID or a time-based UUID.
func timeFromID(eventID string) (time.Time, bool) {
	id := withoutSource(eventID)

	if parsed, err := uuid.Parse(id); err == nil {
		return timeFromUUID(parsed)
	}
	if parsed, err := ulid.ParseStrict(id); err == nil {
		return ulid.Time(parsed.Time()), true
	}
	return time.Time{}, false
}

func timeFromUUID(id uuid.UUID) (time.Time, bool) {
	switch id.Version() {
	case 1, 7:
		return time.Unix(id.Time().UnixTime()), true
	case 6:
		return time.Unix(uuidV6Time(id).UnixTime()), true
	default:
		return time.Time{}, false
	}
}

// uuidV6Time returns the timestamp of a version 6 UUID, which can have one of two layouts.
//
// RFC 9562 inserts the version between the timestamp's high 48 bits and its low 12 bits, whereas
// google/uuid 1.6.0 writes the timestamp as a plain 64-bit integer. The latter always starts with
// four zero bits, which in the RFC's layout would mean a time before 1811.
func uuidV6Time(id uuid.UUID) uuid.Time {
	const (
		timestampBits = 60
		versionBits   = 4
		lowBits       = 12
	)

	ticks := binary.BigEndian.Uint64(id[:])
	isRFCLayout := ticks>>timestampBits != 0
	if isRFCLayout {
		high := ticks >> (versionBits + lowBits)
		low := ticks & (1<<lowBits - 1)
		ticks = high<<lowBits | low
	}
	return uuid.Time(ticks) //nolint:gosec // A 60-bit value can't overflow an int64.
}
