package idempotency

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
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
	id := eventID[strings.LastIndexByte(eventID, ' ')+1:] // CloudEventKey puts the source before the ID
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

// checkHorizon refuses a new event that is so old that its claim may have been purged.
func (c *config) checkHorizon(msg *message.Message, eventID string) error {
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
	if age := time.Since(at); age > *c.horizon {
		return fmt.Errorf("%w: it happened %v ago; the limit is %v", ErrTooOld, age.Round(time.Second), *c.horizon)
	}
	return nil
}

// purgingSubscriber deletes old claims while a handler is subscribed, because some handlers rarely get an event.
type purgingSubscriber struct {
	message.Subscriber
	m *Middleware
}

// Subscribe implements message.Subscriber.
func (s purgingSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	messages, err := s.Subscriber.Subscribe(ctx, topic)
	if err == nil && s.m.retention != nil {
		go func() {
			for pause := time.After(firstPurge); ; pause = time.After(firstPurge) {
				select {
				case <-pause:
					for _, id := range s.m.subscriberIDs.Range { //nolint:contextcheck // a purge goes on while the router closes
						s.m.purge(id.(string), false) //nolint:forcetypeassert // register stores nothing else
					}
				case <-ctx.Done():
					return
				}
			}
		}()
	}
	return messages, err
}

// purge deletes old claims of a subscriber in the background, if it is time. After an outage of the service or the broker, events
// are redelivered whose acks were lost. Silence may be such an outage, so a claim stays until the broker has delivered well after it.
func (m *Middleware) purge(subscriberID string, isDelivery bool) {
	operator, ok := m.store.(Operator)
	if m.retention == nil || !ok {
		return
	}
	schedule, _ := m.purges.LoadOrStore(subscriberID, &purgeSchedule{})
	deliveredAt, isDue := schedule.(*purgeSchedule).advance(isDelivery) //nolint:forcetypeassert // nothing else is stored
	if !isDue {
		return
	}
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), backgroundTimeout)
		defer cancel()
		olderThan := *m.retention
		if !m.hasRunBetween(ctx, operator, subscriberID) {
			if deliveredAt.IsZero() {
				return
			}
			olderThan = max(olderThan, time.Since(deliveredAt)+olderThan/3)
		}
		if _, err := operator.Purge(ctx, subscriberID, olderThan); err != nil {
			m.logger.Error("idempotency: purge failed; the next one follows in an hour", err, watermill.LogFields{"subscriber": subscriberID})
		}
	}()
}

// purgeSchedule knows when a subscriber's next purge is due, and when its broker has worked.
type purgeSchedule struct {
	mu  sync.Mutex
	due time.Time
	// A recent delivery becomes the settled one when the broker has had [firstPurge] for its redeliveries.
	recent, settled time.Time
}

// advance returns the time of the settled delivery, if there is one. It reports whether the caller must purge.
func (s *purgeSchedule) advance(isDelivery bool) (deliveredAt time.Time, isDue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// Round drops the monotonic clock, which stands still on a suspended host while claims grow older.
	now := time.Now().Round(0)
	if !s.recent.IsZero() && now.Sub(s.recent) >= firstPurge {
		s.settled, s.recent = s.recent, time.Time{}
	}
	if isDelivery && s.recent.IsZero() {
		s.recent = now
	}
	switch {
	case now.Before(s.due):
		return s.settled, false
	case s.due.IsZero():
		s.due = now.Add(firstPurge)
	default:
		s.due = now.Add(purgeInterval)
	}
	return s.settled, true
}

// hasRunBetween reports whether any instance processed events of the subscriber in the middle third of the retention. If so, older
// events were already redelivered, and even a process that lives for minutes may purge.
func (m *Middleware) hasRunBetween(ctx context.Context, operator Operator, subscriberID string) bool {
	var events []int64
	err := guard(func() (err error) {
		events, err = operator.Activity(ctx, subscriberID, *m.retention, 3)
		return err
	})
	return err == nil && len(events) == 3 && events[1] > 0
}
