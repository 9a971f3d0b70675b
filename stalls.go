package idempotency

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// This file logs messages that make no progress. It never changes what happens to them.

// stallReason is what a message waits for. Its text completes a log line.
type stallReason string

const (
	anotherSystem stallReason = "the database or another service"
	aService      stallReason = "an unavailable service"
	correctSetup  stallReason = "a correct setup"
	aPublisher    stallReason = "a publisher"
	theClaim      stallReason = "another delivery of the same event, or for a connection"
	aCall         stallReason = "a call to another service"
	theHandler    stallReason = "their handler"
	theCommit     stallReason = "COMMIT"
)

// stall names the outage that counts a delivery, if any. It has a lock because [delivery.watch] runs beside the delivery.
type stall struct {
	mu     sync.Mutex
	reason stallReason
}

// measure runs a phase of the attempt and stores how long it takes. It logs and reports a phase that takes long.
// The argument tx is nil unless the phase is the handler.
func (d *delivery) measure(ctx context.Context, took *time.Duration, phase stallReason, tx Tx, run func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var watching sync.WaitGroup
	watching.Add(1)
	timer := time.AfterFunc(selfWaitInterval, func() {
		defer watching.Done()
		d.watch(ctx, phase, tx)
	})
	began := time.Now()
	// A deferred function runs even if the handler calls runtime.Goexit.
	defer func() {
		elapsed := time.Since(began)
		cancel()
		if !timer.Stop() {
			watching.Wait()
		}
		*took = elapsed
	}()
	run()
}

// watch runs beside a phase until ctx ends.
func (d *delivery) watch(ctx context.Context, phase stallReason, tx Tx) {
	began := time.Now().Add(-selfWaitInterval)
	selfWaiter, isWatched := capability[SelfWaitTx](tx)
	for ctx.Err() == nil {
		if isWatched {
			if err := selfWaiter.SelfWait(ctx); err != nil && ctx.Err() == nil {
				d.m.logger.Error("idempotency: handler waits for itself", err, d.fields())
				isWatched = false
			}
		}
		if time.Since(began) >= noProgress {
			// Each handler gets its own log line, because each may hang for another reason.
			if phase == theHandler {
				phase = stallReason(fmt.Sprintf("%s %q", phase, d.claim.SubscriberID))
			}
			err := fmt.Errorf("it takes longer than %v", noProgress)
			d.waitFor(phase, err)
			// An event that waits for its publisher is already reported as processed.
			if phase != aPublisher {
				d.report(Retried, fmt.Errorf("waiting for %s: %w", phase, err))
			}
			return
		}
		pause(ctx, selfWaitInterval, 1)
	}
}

// waitFor counts the message in an outage. Only the first message of an outage is logged.
func (d *delivery) waitFor(reason stallReason, err error) {
	d.stall.mu.Lock()
	defer d.stall.mu.Unlock()
	if d.stall.reason == reason {
		return
	}
	if d.stall.reason != "" {
		d.m.outages.leave(d.stall.reason)
	}
	d.stall.reason = reason
	d.m.outages.enter(reason, err, d.fields())
}

func (d *delivery) stopWaiting() {
	d.stall.mu.Lock()
	defer d.stall.mu.Unlock()
	if d.stall.reason != "" {
		d.m.outages.leave(d.stall.reason)
		d.stall.reason = ""
	}
}

// outages logs one line when messages begin to wait for something, and one when that is over. It is not over when the broker
// gets the last message back.
type outages struct {
	logger watermill.LoggerAdapter

	mu   sync.Mutex
	open map[stallReason]*outage
	// isAnyOpen saves healthy messages the lock.
	isAnyOpen atomic.Bool
}

type outage struct {
	since          time.Time
	waiting, total int
}

func (o *outages) enter(reason stallReason, err error, fields watermill.LogFields) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.open[reason] == nil {
		o.open[reason] = &outage{since: time.Now()}
		o.isAnyOpen.Store(true)
		o.logger.Error("idempotency: messages wait for "+string(reason), err, fields)
	}
	o.open[reason].waiting++
	o.open[reason].total++
}

func (o *outages) leave(reason stallReason) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.open[reason].waiting--
}

// closeRecovered ends each outage that has no waiting messages. A publish ends only that of the publisher, and a processed event
// only the others.
func (o *outages) closeRecovered(isPublished bool) {
	if !o.isAnyOpen.Load() {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for reason, last := range o.open {
		if last.waiting == 0 && isPublished == (reason == aPublisher) {
			delete(o.open, reason)
			o.logger.Info("idempotency: no message waits for "+string(reason)+" any more", watermill.LogFields{"after": time.Since(last.since).Round(time.Second), "messages": last.total})
		}
	}
	o.isAnyOpen.Store(len(o.open) > 0)
}
