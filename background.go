package idempotency

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// schedule is called with h.mu held. The timer runs only while there is something to wait for.
func (h *publications) schedule() {
	if h.isScheduled || len(h.events) == 0 {
		return
	}
	h.isScheduled = true
	time.AfterFunc(deletionInterval, func() {
		ctx, cancel := context.WithTimeout(context.Background(), backgroundTimeout)
		defer cancel()
		_, err := h.deletePublished(ctx)
		h.mu.Lock()
		defer h.mu.Unlock()
		if err != nil && !h.hasFailed {
			h.logger.Error("idempotency: published messages are still stored; trying to delete them until it succeeds", err, nil)
		}
		h.hasFailed = err != nil
		h.isScheduled = false
		h.schedule()
	})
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
	operator := m.operator
	if m.retention == nil || operator == nil {
		return
	}
	schedule, _ := m.purges.LoadOrStore(subscriberID, &purgeSchedule{})
	deliveredAt, isDue := schedule.(*purgeSchedule).advance(isDelivery) //nolint:forcetypeassert // Nothing else is stored.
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

// saveFailure keeps the error of an event that is given up. On SQLite, that waits for the handlers of other events, so the dead
// letter goes ahead after a moment.
func (d *delivery) saveFailure(outcome Outcome, err error) {
	log := d.m.failures
	if log == nil {
		return
	}
	text := strings.ReplaceAll(strings.ToValidUTF8(shorten(err).Error(), "?"), "\x00", "?") // databases refuse others
	e := FailedEvent{Key: d.claim.Key, Topic: d.claim.Topic, Outcome: outcome, Error: text}
	if errors.Is(err, ErrInvalidKey) {
		e.EventID = "" // the database could not store it
	}
	ctx, fields := context.WithoutCancel(d.ctx), d.fields()
	select {
	case d.m.saving <- struct{}{}:
	case <-time.After(cleanupTimeout):
		d.m.logger.Error(notSaved, errSlowSave, fields)
		return
	}
	saved := make(chan struct{})
	go func() {
		defer func() { <-d.m.saving; close(saved) }()
		ctx, cancel := context.WithTimeout(ctx, backgroundTimeout)
		defer cancel()
		if err := guard(func() error { return log.SaveFailure(ctx, e) }); err != nil {
			d.m.logger.Error(notSaved, err, fields)
		}
	}()
	if !closesWithin(saved, saveWait) && d.mustAwaitSave() {
		closesWithin(saved, lastSaveWait)
	}
}

const notSaved = "idempotency: operators cannot see why the event failed, because its error was not saved"

var errSlowSave = errors.New("the database is too slow; read the event's error in the log")

// mustAwaitSave reports whether the router could close without another call of [Middleware.awaitSaves].
func (d *delivery) mustAwaitSave() bool {
	if d.arrival.closing == nil {
		return d.handler != ""
	}
	return isClosed(d.arrival.closing) || message.PublisherNameFromCtx(d.ctx) == "<nil>"
}

// awaitSaves keeps a closing router from ending the process before the errors are saved.
func (m *Middleware) awaitSaves() error {
	ctx, cancel := context.WithTimeout(context.Background(), lastSaveWait)
	defer cancel()
	for len(m.saving) > 0 {
		if !pause(ctx, firstPause, 1) {
			return fmt.Errorf("%s: %w", notSaved, errSlowSave)
		}
	}
	return nil
}
