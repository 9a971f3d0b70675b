package idempotency

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// FailureLog keeps the last error of each event that was given up, for people on call. It is an optional interface of a
// [Store]. The stores in packages postgres and sqlstore implement it. Each method is a transaction of its own. All methods are safe
// for concurrent use.
type FailureLog interface {
	// SaveFailure saves the error of an event and replaces an earlier one. The store sets FailedAt and Times, and keeps the newest
	// 1,000 events of a subscriber.
	SaveFailure(ctx context.Context, e FailedEvent) error

	// Failed returns events that failed and are not processed, newest first, and conflicts. An empty eventID stands for all.
	// If the store's tables are too old to keep failures, the error wraps [errors.ErrUnsupported].
	Failed(ctx context.Context, eventID string, limit int) ([]FailedEvent, error)

	// ForgetFailure deletes the error of an event, and nothing else. It reports whether there was one.
	ForgetFailure(ctx context.Context, key Key) (existed bool, err error)
}

// FailedEvent is an event that was given up. A dead-letter queue has its message, or the broker redelivers it.
type FailedEvent struct {
	// Key has no event ID if the message had no valid one.
	Key
	Topic string
	// Outcome is [Failed], [Refused] or [Conflict].
	Outcome Outcome
	// Error is the text of the last error, of at most 1,000 bytes.
	Error string
	// FailedAt is when the event was given up the last time, by the database's clock, and Times how often.
	FailedAt time.Time
	Times    int
}

// saveFailure keeps the error of an event that is given up. On SQLite, that waits for the handlers of other events, so the dead
// letter goes ahead after a moment.
func (d *delivery) saveFailure(outcome Outcome, err error) {
	log, ok := d.m.store.(FailureLog)
	if !ok {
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

func closesWithin(ch <-chan struct{}, limit time.Duration) bool {
	select {
	case <-ch:
		return true
	case <-time.After(limit):
		return false
	}
}
