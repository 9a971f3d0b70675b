package event

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/oklog/ulid"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// TimeFunc returns when an event happened.
type TimeFunc = func(msg *message.Message, eventID string) (time.Time, error)

// MetadataTime is documented in the root package.
func MetadataTime(name string) TimeFunc {
	return func(msg *message.Message, _ string) (time.Time, error) {
		value, ok := msg.Metadata[name]
		if !ok {
			return time.Time{}, fmt.Errorf("metadata %q is not set", name)
		}
		return parseTime(value)
	}
}

// Time is the EventTime of the root package.
func Time(msg *message.Message, eventID string) (time.Time, error) {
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
		case 1, 7:
			return time.Unix(parsed.Time().UnixTime()), nil
		case 6:
			return time.Unix(timeOfVersion6(parsed).UnixTime()), nil
		}
	} else if parsed, err := ulid.ParseStrict(id); err == nil {
		return ulid.Time(parsed.Time()), nil
	}
	if c, ok := parseChange(msg.Payload); ok && c.Source.ChangedMillis > 0 {
		return time.UnixMilli(c.Source.ChangedMillis), nil
	}
	if err != nil {
		return time.Time{}, fmt.Errorf("the event ID contains no time, and %w", err)
	}
	return time.Time{}, errors.New("the message has no CloudEvents time, and its event ID contains none")
}

// timeOfVersion6 reads the layout of RFC 9562, and the different one that google/uuid 1.6.0 writes. That one begins with four zero
// bits, which in the RFC's layout would mean a time before 1811.
func timeOfVersion6(id uuid.UUID) uuid.Time {
	ticks := binary.BigEndian.Uint64(id[:])
	if ticks>>60 != 0 {
		ticks = ticks>>16<<12 | ticks&0xfff
	}
	return uuid.Time(ticks) //nolint:gosec // It has 60 bits.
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

// CheckAge refuses a new event that is so old that its claim may have been purged. An event that has waited in the
// parking lot had no claim when it was parked, so that time does not count.
func (r *Reader) CheckAge(msg *message.Message, eventID string, waited time.Duration) error {
	if r.Horizon == nil {
		return nil
	}
	var at time.Time
	err := fault.Guard(func() (err error) {
		at, err = r.HappenedAt(msg, eventID)
		return err
	})
	if err != nil {
		return fmt.Errorf("%w: its time is unknown: %w", fault.ErrTooOld, err)
	}
	if age := time.Since(at); age-waited > *r.Horizon {
		return fmt.Errorf("%w: it happened %v ago; the limit is %v", fault.ErrTooOld, age.Round(time.Second), *r.Horizon)
	}
	return nil
}
