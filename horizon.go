package idempotency

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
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
// A space may take the place of the T, and the zone may be written as +0000, +00 or UTC. A time without a zone is an error.
func MetadataTime(name string) TimeFunc {
	return func(msg *message.Message, _ string) (time.Time, error) {
		value, ok := msg.Metadata[name]
		if !ok {
			return time.Time{}, fmt.Errorf("metadata %q is not set", name)
		}
		return parseTime(value)
	}
}

// EventTime is a [TimeFunc]. It reads the time of a CloudEvent, or else the time inside the event ID. UUIDs of version 1, 6 and
// 7 contain one, and ULIDs. It accepts the same spellings as [MetadataTime].
func EventTime(msg *message.Message, eventID string) (time.Time, error) {
	attributes, err := cloudEventAttributes(msg, "time")
	if err != nil && !errors.Is(err, errBrokenJSON) {
		return time.Time{}, err
	}
	if value, ok := attributes["time"]; ok {
		return parseTime(value)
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
	if err != nil {
		return time.Time{}, fmt.Errorf("the event ID contains no time, and %w", err)
	}
	return time.Time{}, errors.New("the message has no CloudEvents time, and its event ID contains none")
}

// timeParts finds date, time of day and zone. Go's Time.String adds the zone's name and a monotonic clock to the offset, and Java
// adds a region. A name such as CST is ambiguous without an offset.
var timeParts = regexp.MustCompile(`^(\d{4}-\d\d-\d\d|\d{8})(?:[T ]([\d:.,]+))? ?(?:(UTC|GMT)|(Z|[+-][\d:]+)(?: [\w+-]+(?: M=\S+)?|\[\S+\])?)?$`)

// parseTime reads RFC 3339, and the spellings of it that databases and other languages write.
func parseTime(value string) (time.Time, error) {
	at, err := time.Parse(time.RFC3339, value)
	if err == nil {
		return at, nil
	}
	if parts := timeParts.FindStringSubmatch(strings.ToUpper(strings.TrimSpace(value))); parts != nil {
		date, clock, isUTC, zone := parts[1], parts[2], parts[3] != "", parts[4]
		if !isUTC && zone == "" {
			return time.Time{}, fmt.Errorf("time %q has no time zone; let the producer add Z or an offset such as +01:00", value)
		}
		for _, layout := range []string{"2006-01-02T15:04:05", "2006-01-02T15:04", "20060102T150405"} {
			for _, offset := range []string{"Z07:00", "Z0700", "Z07"} {
				if at, err := time.Parse(layout+offset, date+"T"+clock+cmp.Or(zone, "Z")); err == nil {
					return at, nil
				}
			}
		}
	}
	return time.Time{}, fmt.Errorf("%w; let the producer write RFC 3339, such as 2026-02-03T04:05:06Z", err)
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
