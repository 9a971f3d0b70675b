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

// These are the things that messages wait for.
const (
	anotherSystem = "the database or another service"
	correctSetup  = "a correct setup"
	aPublisher    = "a publisher"
	theClaim      = "another delivery of the same event, or for a connection"
	aCall         = "a call to another service"
	theHandler    = "their handler"
	theCommit     = "COMMIT"
)

// measure runs a phase of the attempt and stores how long it takes. A phase that takes long is logged and counted, in which tx
// can help. It is nil outside of a handler.
func (d *delivery) measure(ctx context.Context, took *time.Duration, phase string, tx Tx, run func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var watching sync.WaitGroup
	watching.Add(1)
	timer := time.AfterFunc(selfWaitInterval, func() {
		defer watching.Done()
		d.watch(ctx, phase, tx)
	})
	began := time.Now()
	defer func() { // also after runtime.Goexit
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
func (d *delivery) watch(ctx context.Context, phase string, tx Tx) {
	began := time.Now().Add(-selfWaitInterval)
	selfWaiter, isWatched := tx.(selfWaiter)
	for ctx.Err() == nil {
		if isWatched {
			if err := selfWaiter.SelfWait(ctx); err != nil && ctx.Err() == nil {
				d.m.logger.Error("idempotency: handler waits for itself", err, d.fields())
				isWatched = false
			}
		}
		if time.Since(began) >= noProgress {
			if phase == theHandler { // each may hang for a reason of its own
				phase = fmt.Sprintf("%s %q", phase, d.claim.SubscriberID)
			}
			err := fmt.Errorf("it takes longer than %v", noProgress)
			d.waitFor(phase, err)
			if phase != aPublisher { // the event is processed
				d.report(Retried, fmt.Errorf("waiting for %s: %w", phase, err))
			}
			return
		}
		pause(ctx, selfWaitInterval, 1)
	}
}

// waitFor counts the message among those that wait. A line is logged for the first.
func (d *delivery) waitFor(what string, err error) {
	d.waiting.Lock()
	defer d.waiting.Unlock()
	if d.waitsFor == what {
		return
	}
	if d.waitsFor != "" {
		d.m.outages.leave(d.waitsFor)
	}
	d.waitsFor = what
	d.m.outages.enter(what, err, d.fields())
}

func (d *delivery) stopWaiting() {
	d.waiting.Lock()
	defer d.waiting.Unlock()
	if d.waitsFor != "" {
		d.m.outages.leave(d.waitsFor)
		d.waitsFor = ""
	}
}

// outages logs one line when messages begin to wait for something, and one when that is over. It is not over when the broker
// gets the last message back.
type outages struct {
	logger watermill.LoggerAdapter

	mu     sync.Mutex
	open   map[string]*outage // by what messages wait for
	isOpen atomic.Bool        // if any is
}

type outage struct {
	since          time.Time
	waiting, total int
}

func (o *outages) enter(what string, err error, fields watermill.LogFields) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.open[what] == nil {
		o.open[what] = &outage{since: time.Now()}
		o.isOpen.Store(true)
		o.logger.Error("idempotency: messages wait for "+what, err, fields)
	}
	o.open[what].waiting++
	o.open[what].total++
}

func (o *outages) leave(what string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.open[what].waiting--
}

// end is called when a message gets through. It shows that nothing is amiss any more with what no message waits for.
func (o *outages) end(isPublished bool) {
	if !o.isOpen.Load() {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for what, last := range o.open {
		if last.waiting == 0 && isPublished == (what == aPublisher) {
			delete(o.open, what)
			o.logger.Info("idempotency: no message waits for "+what+" any more", watermill.LogFields{"after": time.Since(last.since).Round(time.Second), "messages": last.total})
		}
	}
	o.isOpen.Store(len(o.open) > 0)
}
