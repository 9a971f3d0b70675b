package idempotency

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// background starts and ends all work that outlasts a delivery. The jobs have separate goroutines, so a long purge or a hanging
// publisher delays no other. A panic in a job becomes a log line.
//
//	job         one pass                      starts                       ends
//	deletion    publications.deletePublished  after a publish              when nothing is left
//	purge       Middleware.purge              after an event, or by clock  after one pass
//	recovery    recovery.publishLeftovers     at a handler's first event   with the handler
//	idle check  installation.logIdle          with the router              with the router
//	sweep       Middleware.sweepErrors        with the router              with the router
//	save        FailureLog.SaveFailure        after a failed event         after one pass
//
// Without Install, the middleware has no lifetime, so only deletion, purge and save run.
type background struct {
	m *Middleware

	isDeletionScheduled atomic.Bool
	// lastDeleteFailed suppresses repeated log lines. Only the scheduled deletion uses it.
	lastDeleteFailed bool
	// purges maps subscriber IDs to *purgeSchedule.
	purges sync.Map
	// saving has one element for each failure that is being saved.
	saving chan struct{}
}

// startForRouter starts the jobs that must run although no event arrives.
func (b *background) startForRouter(in *installation) (stop context.CancelFunc) {
	ctx, stop := context.WithCancel(context.Background())
	if b.m.failures != nil {
		go every(ctx, leftoversInterval, func() {
			if b.m.savedErrors.isSweepDue.Swap(false) {
				b.m.sweepErrors(ctx, "")
			}
		})
	}
	if b.m.operator == nil {
		return stop
	}
	go every(ctx, leftoversInterval, b.leftoversPass(ctx, in.logIdle))
	if b.m.retention != nil {
		go every(ctx, firstPurge, func() {
			for handler := range in.roster.all {
				b.purgeIfDue(handler.id, false)
			}
		})
	}
	return stop
}

// startRecovery starts the recovery for the handler of d, once. It needs an event, because only messages carry the handler's name.
func (b *background) startRecovery(d *delivery) {
	s := d.arrival.subscription
	if s == nil || s.installation.m != b.m || d.registration == nil || b.m.operator == nil {
		return
	}
	s.firstEvent.Do(func() {
		s.installation.idle.settled.Store(d.claim.SubscriberID, true)
		if p := s.publisher; p != nil && !d.hasNoPublisher() {
			p.startOnce.Do(func() { p.stopRecovery = b.runRecovery(newRecovery(d, p.Publisher)) })
		}
	})
}

// runRecovery runs a pass at once and then each minute. stop leaves the last pass a moment, because some processes live for one event.
func (b *background) runRecovery(r *recovery) (stop func()) {
	ctx, abort := context.WithCancel(context.Background())
	ticking, stopTicking := context.WithCancel(ctx)
	pass, done := b.leftoversPass(ctx, r.publishLeftovers), make(chan struct{})
	go func() {
		defer close(done)
		for {
			pass()
			select {
			case <-time.After(leftoversInterval):
			case <-ticking.Done():
				return
			case <-r.closing:
				return
			}
		}
	}()
	return func() {
		stopTicking()
		closesWithin(done, closeTimeout)
		abort()
	}
}

// leftoversPass limits the time of a search for leftovers. Of a series of errors, it logs only the first.
func (b *background) leftoversPass(ctx context.Context, search func(ctx context.Context) error) func() {
	lastFailed := false
	return func() {
		limited, cancel := context.WithTimeout(ctx, backgroundTimeout)
		defer cancel()
		err := guard(func() error { return search(limited) })
		if err != nil && !lastFailed && ctx.Err() == nil {
			b.m.logger.Error("idempotency: search for unpublished messages failed; trying again each minute", err, nil)
		}
		lastFailed = err != nil
	}
}

// scheduleDeletion deletes published messages soon. The timer runs only while there are publications.
func (b *background) scheduleDeletion() {
	if b.isDeletionScheduled.Swap(true) {
		return
	}
	time.AfterFunc(deletionInterval, func() {
		ctx, cancel := context.WithTimeout(context.Background(), backgroundTimeout)
		defer cancel()
		_, err := b.m.publications.deletePublished(ctx)
		if err != nil && !b.lastDeleteFailed {
			b.m.logger.Error("idempotency: published messages are still stored; trying to delete them until it succeeds", err, nil)
		}
		b.lastDeleteFailed = err != nil
		b.isDeletionScheduled.Store(false)
		if !b.m.publications.isEmpty() {
			b.scheduleDeletion()
		}
	})
}

// purgeIfDue starts a purge if its schedule says so. The purge goes on while the router closes, for processes with a short life.
func (b *background) purgeIfDue(subscriberID string, isDelivery bool) {
	if b.m.retention == nil || b.m.operator == nil {
		return
	}
	schedule, _ := b.purges.LoadOrStore(subscriberID, &purgeSchedule{})
	deliveredAt, isDue := schedule.(*purgeSchedule).advance(isDelivery) //nolint:forcetypeassert // Nothing else is stored.
	if !isDue {
		return
	}
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), backgroundTimeout)
		defer cancel()
		if err := guard(func() error { return b.m.purge(ctx, subscriberID, deliveredAt) }); err != nil {
			b.m.logger.Error("idempotency: purge failed; the next one follows in an hour", err, watermill.LogFields{"subscriber": subscriberID})
		}
	}()
}

const notSaved = "idempotency: operators cannot see why the event failed, because its error was not saved"

var errSlowSave = errors.New("the database is too slow; read the event's error in the log")

// saveFailure keeps the error of an event that is given up. On SQLite, that waits for the handlers of other events, so the dead
// letter goes ahead after a moment.
func (b *background) saveFailure(d *delivery, e FailedEvent) {
	if b.m.failures == nil {
		return
	}
	ctx, fields := context.WithoutCancel(d.ctx), d.fields()
	select {
	case b.saving <- struct{}{}:
	case <-time.After(cleanupTimeout):
		b.m.logger.Error(notSaved, errSlowSave, fields)
		return
	}
	b.m.savedErrors.add(e.Key)
	saved := make(chan struct{})
	go func() {
		defer func() { <-b.saving; close(saved) }()
		ctx, cancel := context.WithTimeout(ctx, backgroundTimeout)
		defer cancel()
		if err := guard(func() error { return b.m.failures.SaveFailure(ctx, e) }); err != nil {
			b.m.logger.Error(notSaved, err, fields)
		}
	}()
	if !closesWithin(saved, saveWait) && d.mustAwaitSave() {
		closesWithin(saved, lastSaveWait)
	}
}

// finish ends the recovery of a handler that stops, and waits for deletions and saves.
func (b *background) finish(p *publisher) error {
	p.startOnce.Do(func() {})
	if p.stopRecovery != nil {
		p.stopRecovery()
	}
	return errors.Join(b.awaitDeletions(), b.awaitSaves())
}

// awaitDeletions waits a moment for the acks of the last messages, because those that stay stored would be published again.
func (b *background) awaitDeletions() error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	for {
		areLeft, err := b.m.publications.deletePublished(ctx)
		if !areLeft || err != nil || !pause(ctx, firstPause, 1) {
			return err
		}
	}
}

func (b *background) awaitSaves() error {
	ctx, cancel := context.WithTimeout(context.Background(), lastSaveWait)
	defer cancel()
	for len(b.saving) > 0 {
		if !pause(ctx, firstPause, 1) {
			return fmt.Errorf("%s: %w", notSaved, errSlowSave)
		}
	}
	return nil
}

// every runs pass after each interval until ctx ends.
func every(ctx context.Context, interval time.Duration, pass func()) {
	for !closesWithin(ctx.Done(), interval) {
		pass()
	}
}
