package parking

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// ticket implements [parked.Ticket] for one delivery.
type ticket struct {
	sub   *subscription
	event parked.Event
	notes notes
	// retry is nil if the message comes from the broker.
	retry   *parked.Leased
	isProbe bool
	// begun and ended are closed when the middleware first gets the message, and when it first returns.
	begun, ended chan struct{}

	mu          sync.Mutex
	owner       *message.Message
	isProcessed bool
	// state is empty unless this delivery has parked the event.
	state parked.State
}

// notes are stored with an event, as JSON.
type notes struct {
	Kafka *kafkaRecord `json:"kafka,omitempty"`
}

func newTicket(s *subscription) *ticket {
	return &ticket{sub: s, begun: make(chan struct{}), ended: make(chan struct{})}
}

// Begin implements [parked.Ticket].
func (t *ticket) Begin(msg *message.Message) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.owner == nil {
		t.owner = msg
		close(t.begun)
	}
	return t.owner == msg
}

// Retry implements [parked.Ticket].
func (t *ticket) Retry() *parked.Leased { return t.retry }

// Turn implements [parked.Ticket].
func (t *ticket) Turn(ctx context.Context) (done func(), err error) {
	return t.sub.turns.take(ctx, t.retry != nil)
}

// Gate implements [parked.Ticket].
func (t *ticket) Gate() *parked.Gate {
	return &parked.Gate{Table: t.sub.table, Name: t.event.Name, Key: t.event.Key}
}

// Park implements [parked.Ticket].
func (t *ticket) Park(ctx context.Context, v parked.Verdict) (parked.State, error) {
	f := t.schedule(v)
	if err := t.save(ctx, v, f); err != nil {
		return "", err
	}
	if f.State == parked.Unavailable {
		t.sub.log.error("parking: events wait for an unavailable service; they go on when a probe succeeds", v.Err)
	}
	if f.State == parked.Behind && t.event.Key == noKey && t.sub.key == nil {
		t.sub.log.error("parking: all events without a key wait behind a failed one; set parking.WithKey, so that others go on", nil)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.state = f.State
	return f.State, nil
}

// End implements [parked.Ticket].
func (t *ticket) End(isProcessed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.isProcessed = isProcessed
	if !wait.IsClosed(t.ended) {
		close(t.ended)
	}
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
	f := parked.Failure{State: v.State, Error: v.Err.Error(), IsAside: v.IsAside, DespiteClaim: v.DespiteClaim}
	if t.retry != nil {
		f.Attempts, f.Failures = t.retry.Attempts, t.retry.Failures
		// The row must remember a claim, which may be purged before the next retry.
		f.DespiteClaim = f.DespiteClaim || t.retry.DespiteClaim
	}
	f.Attempts++
	if v.State == parked.Unavailable {
		f.Delay = max(v.RetryAfter, t.sub.interval())
		return f
	}
	if f.Failures++; f.Failures > t.sub.retries {
		f.State = parked.Stuck
	}
	f.Delay = max(v.RetryAfter, t.sub.backoff(f.Failures))
	return f
}

func (t *ticket) save(ctx context.Context, v parked.Verdict, f parked.Failure) (err error) {
	if t.retry != nil {
		return t.sub.table.Reschedule(ctx, *t.retry, f)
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
