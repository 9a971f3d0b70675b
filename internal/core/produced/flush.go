package produced

import (
	"context"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// deliveries counts the messages in the middleware, by the channel Closing of their subscription.
type deliveries struct {
	mu     sync.Mutex
	counts map[<-chan struct{}]int
}

// Expect counts a message that is in the middleware, or takes it back with -1. A shutdown waits for what these may produce.
func (t *Tracker) Expect(a *inbound.Arrival, change int) {
	d := &t.deliveries
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.counts == nil {
		d.counts = make(map[<-chan struct{}]int)
	}
	if d.counts[a.Closing] += change; d.counts[a.Closing] == 0 {
		delete(d.counts, a.Closing)
	}
}

// Flush precedes the Close of a publisher. It waits for all handlers that are in their grace, because they may share that publisher.
// Then it waits a moment for the last acks, because messages that stay stored would be published again.
func (t *Tracker) Flush() error {
	began := time.Now()
	for end := began.Add(limits.CloseTimeout); time.Now().Before(end); wait.Backoff(context.Background(), limits.FirstBackoff, 1) {
		areRunning, areClosing := t.deliveries.look()
		if areClosing && time.Since(began) < limits.ShutdownWait {
			end = time.Now().Add(limits.CloseTimeout)
			continue
		}
		ctx, cancel := context.WithDeadline(context.Background(), end)
		areLeft, err := t.publications.deletePublished(ctx, t.Delete)
		cancel()
		if !areLeft && !areRunning || err != nil {
			return err
		}
	}
	return nil
}

// look reports whether there are deliveries, and whether some belong to a subscription that shuts down.
func (d *deliveries) look() (areRunning, areClosing bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for closing := range d.counts {
		areClosing = areClosing || wait.IsClosed(closing)
	}
	return len(d.counts) > 0, areClosing
}
