package parking

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// ticket implements [parked.Hooks] for one delivery.
type ticket struct {
	sub   *subscription
	event parked.Event
	notes parked.Notes
	// retry is nil if the message comes from the broker. It never changes, because the middleware may outlast the worker that reads it.
	retry *parked.Leased
	// savedID is nil unless this retry has given its row another event ID.
	savedID atomic.Pointer[string]
	isProbe bool
	// sameKeys counts the broker's messages in a row with this ordering key.
	sameKeys   int
	hasYielded atomic.Bool
	// wasPoolFull and hasMissedPermit describe the last attempt of a retry.
	wasPoolFull, hasMissedPermit atomic.Bool
	// unsaved is the last verdict for which the table has reported an error.
	unsaved atomic.Pointer[parked.Verdict]
	// begun and ended are closed when the middleware first gets the message, and when it first returns.
	begun, ended chan struct{}

	mu          sync.Mutex
	owner       *message.Message
	isProcessed bool
	// state is empty unless this delivery has parked the event.
	state parked.State
	// notPublished is the error of a retry's publisher.
	notPublished error
}

func newTicket(s *subscription) *ticket {
	return &ticket{sub: s, begun: make(chan struct{}), ended: make(chan struct{})}
}

// Begin implements [parked.Hooks].
func (t *ticket) Begin(msg *message.Message) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.owner == nil {
		t.owner = msg
		close(t.begun)
	}
	return t.owner == msg
}

// Retry implements [parked.Hooks].
func (t *ticket) Retry() *parked.Leased { return t.retry }

// AwaitPermit implements [parked.Hooks].
func (t *ticket) AwaitPermit(ctx context.Context, subscriberID string) (done func(), err error) {
	switch {
	case t.sub.isNameID && subscriberID != t.sub.name:
		return func() {}, fmt.Errorf("%w: an outer idempotency middleware uses subscriber ID %q in place of %q; remove it, and use only Install",
			fault.ErrSetup, subscriberID, t.sub.name)
	// The subscriber that parked the event would never get it, or may have processed it already.
	case t.retry != nil && t.retry.SubscriberID != subscriberID:
		return func() {}, fmt.Errorf("subscriber %q: %w", t.retry.SubscriberID, fault.ErrSharedName)
	case t.retry == nil:
		return t.sub.share.take(ctx, false)
	}
	done, wasFull, err := t.sub.connections.take(ctx)
	t.wasPoolFull.Store(wasFull)
	t.hasMissedPermit.Store(err != nil)
	return done, err
}

// Identify implements [parked.Hooks].
func (t *ticket) Identify(ctx context.Context, eventID string, fingerprint []byte) error {
	e := t.row()
	if e.EventID == eventID {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	if err := t.sub.table.Identify(ctx, e, eventID, fingerprint); err != nil {
		return err
	}
	t.savedID.Store(&eventID)
	return nil
}

// Gate implements [parked.Hooks].
func (t *ticket) Gate() *parked.Gate {
	gate := &parked.Gate{Table: t.sub.table, Name: t.event.Name, Key: t.event.Key}
	if t.retry != nil {
		e := t.row()
		gate.Retry = &e
	}
	return gate
}

// Park implements [parked.Hooks].
func (t *ticket) Park(ctx context.Context, v parked.Verdict) (parked.State, error) {
	// The key may have drained while the message waited. Parking the event then would close the key again.
	if v.State == parked.Behind && !t.hasYielded.Swap(true) && t.sub.pace.yield(ctx) {
		return "", parked.ErrAskAgain
	}
	f := t.schedule(v)
	if err := t.save(ctx, v, f); err != nil {
		t.unsaved.Store(&v)
		return "", err
	}
	t.report(v, f)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.state = f.State
	return f.State, nil
}

// End implements [parked.Hooks].
func (t *ticket) End(isProcessed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.isProcessed = isProcessed
	if !wait.IsClosed(t.ended) {
		close(t.ended)
	}
}

// NotPublished implements [parked.Hooks].
func (t *ticket) NotPublished(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.notPublished = err
}

// row returns the event of a retry with the ID by which the table recognises it now.
func (t *ticket) row() parked.Leased {
	e := *t.retry
	if id := t.savedID.Load(); id != nil {
		e.EventID = *id
	}
	return e
}

// outcome returns what the middleware has done so far.
func (t *ticket) outcome() (state parked.State, isProcessed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state, t.isProcessed
}

// schedule counts the attempt and sets the time of the next one.
func (t *ticket) schedule(v parked.Verdict) parked.Failure {
	if v.State == parked.Behind {
		return parked.Failure{State: parked.Behind}
	}
	f := parked.Failure{State: v.State, Error: fault.Shorten(v.Err).Error(), IsAside: v.IsAside, DespiteClaim: v.DespiteClaim}
	if t.retry != nil {
		f.Attempts, f.Failures = t.retry.Attempts, t.retry.Failures
		// If an earlier attempt found that the event has a committed claim, the row keeps that mark. The claim may be purged before
		// the next retry, which would otherwise process the event as a new one.
		f.DespiteClaim = f.DespiteClaim || t.retry.DespiteClaim
	}
	f.Attempts++
	switch {
	case v.State == parked.Unavailable:
		f.Service, f.Delay = fault.Services(v.Err), t.sub.interval()
	// The try after a start comes on top of the event's retries, and leaves their times as they are.
	case t.retry != nil && t.retry.DueIn > 0:
		f.Delay = t.retry.DueIn
	default:
		if f.Failures++; f.Failures > t.sub.retries && (!v.IsUnclear || f.Failures > minUnclearRetries) {
			f.State = parked.Stuck
		}
		f.Delay = t.sub.backoff(f.Failures)
	}
	f.Delay = max(f.Delay, fault.RetryAfter(v.Err))
	return f
}

func (t *ticket) save(ctx context.Context, v parked.Verdict, f parked.Failure) (err error) {
	if t.retry != nil {
		return t.sub.table.Reschedule(ctx, t.row(), f)
	}
	e := t.event
	e.SubscriberID, e.EventID, e.Fingerprint = v.SubscriberID, v.EventID, v.Fingerprint
	if e.Context, err = json.Marshal(t.notes); err != nil {
		return err
	}
	return t.sub.table.Park(ctx, e, f, t.sub.limits)
}

// interval returns the time between two polls.
func (c *config) interval() time.Duration { return min(pollInterval, c.firstDelay) }

// backoff returns the delay after so many failures. Jitter spreads the events that failed together.
func (c *config) backoff(failures int) time.Duration {
	delay := c.longestDelay
	if c.firstDelay <= c.longestDelay>>(failures-1) {
		delay = c.firstDelay << (failures - 1)
	}
	return delay - rand.N(delay/4) //nolint:gosec // Jitter needs no secure source.
}
