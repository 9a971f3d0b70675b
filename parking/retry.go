package parking

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file follows a parked event from its lease to its deletion.

var (
	errBypassed = errors.New("the message was acked or nacked before it reached the idempotency middleware; " +
		"install that on the handler, and check outer middleware")
	errReturned  = errors.New("the retry was not completed; see the log for errors of outer middleware, the publisher or the database")
	errAbandoned = errors.New("several retries in a row never ended, so this event may crash the process, or the database did not save their results; " +
		"look for fatal errors, a lack of memory, or errors of the database")
)

// drain retries an event and those behind it, until one fails.
func (s *subscription) drain(ctx context.Context, e *parked.Leased) {
	for n := 1; e != nil; n++ {
		e = s.deliver(ctx, s.retryTicket(e), n < maxInARow && !e.MayCrash())
	}
}

// probe retries an event, and returns its new state. That is empty unless the event has failed again.
func (s *subscription) probe(ctx context.Context, e *parked.Leased) parked.State {
	t := s.retryTicket(e)
	t.isProbe = true
	s.deliver(ctx, t, false)
	state, _ := t.outcome()
	return state
}

func (s *subscription) retryTicket(e *parked.Leased) *ticket {
	t := newTicket(s)
	t.event, t.retry = e.Event, e
	if err := json.Unmarshal(e.Context, &t.notes); err != nil && len(e.Context) > 0 {
		s.log.error("parking: cannot read the stored context of an event; retrying without it", err)
	}
	e.IsCorrected = t.notes.Correction != nil
	return t
}

// deliver gives the event to the router and saves the result. It may return the next event of the key, with a lease.
func (s *subscription) deliver(ctx context.Context, t *ticket, wantsNext bool) (next *parked.Leased) {
	// A retry that ends during a shutdown is still saved, so that its key need not wait for the lease.
	closing, cancel := wait.Outlast(ctx, ctx.Done(), limits.ShutdownWait)
	defer cancel()
	isAcked := t.retry.Abandoned < maxAbandoned && s.send(ctx, closing, t)
	state, isProcessed := t.outcome()
	s.pace.note(isProcessed && isAcked, t.wasPoolFull.Load())

	s.log.use(closing, func(timed context.Context) (err error) {
		switch {
		case state != "":
			// The middleware has parked the event again.
		// The ack shows that the handler's messages are published. It is not enough, because outer middleware may ack as well.
		case isProcessed && isAcked:
			var nextLease time.Duration
			if wantsNext && ctx.Err() == nil && !s.pause.IsOn() {
				nextLease = lease
			}
			next, err = s.table.Finish(timed, t.row(), nextLease)
		// Without Install, an outer timeout can end the wait for a permit. That is not a failure of the event.
		case ctx.Err() != nil, t.hasMissedPermit.Load():
			err = s.table.Hold(timed, *t.retry, 0)
		default:
			err = s.parkAgain(timed, t, isAcked)
		}
		return err
	})
	return next
}

// send waits until the message is settled and the middleware has returned, or closing ends.
func (s *subscription) send(ctx, closing context.Context, t *ticket) (isAcked bool) {
	if ctx.Err() != nil {
		return false
	}
	var renewal sync.WaitGroup
	defer renewal.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	renewal.Go(func() { s.renew(ctx, *t.retry) })

	msg := message.NewMessage(t.event.Message.UUID, t.notes.Payload(t.event.Message.Payload))
	maps.Copy(msg.Metadata, t.event.Message.Metadata)
	msg.SetContext(context.WithValue(retryContext{ctx, t.notes.Kafka, s.log}, parked.HooksKey{}, t)) //nolint:contextcheck // It wraps ctx.
	select {
	case s.out <- msg:
	case <-ctx.Done():
		return false
	}
	select {
	case <-msg.Acked():
		early, stop := context.WithTimeout(closing, earlyAckWait)
		defer stop()
		await(early, t.begun)
	case <-msg.Nacked():
	case <-closing.Done():
	}
	if wait.IsClosed(t.begun) {
		await(closing, t.ended)
	}
	return wait.IsClosed(msg.Acked())
}

// renew keeps the lease until ctx ends. A failure is harmless, and usual on SQLite, where the handler has the only write lock.
func (s *subscription) renew(ctx context.Context, e parked.Leased) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(lease / 3):
		}
		if err := s.table.Hold(ctx, e, lease); err != nil {
			s.log.logger.Debug("parking: cannot renew a lease", watermill.LogFields{"err": err.Error()})
		}
	}
}

// parkAgain keeps an event whose retry ended outside of the middleware.
func (s *subscription) parkAgain(ctx context.Context, t *ticket, isAcked bool) error {
	t.mu.Lock()
	v := parked.Verdict{
		State: parked.Retrying, Err: errReturned, DespiteClaim: t.isProcessed,
		Logger: s.log.logger.With(watermill.LogFields{"event_id": t.event.EventID}),
	}
	// The event must not use up a retry because the database was away when the middleware tried to park it.
	if unsaved := t.unsaved.Load(); unsaved != nil && !t.isProcessed {
		v = *unsaved
	}
	if t.notPublished != nil {
		v.Err, v.IsUnclear = fmt.Errorf("%w: %w", fault.ErrUnpublishable, t.notPublished), true
	}
	if fault.IsUnavailable(t.notPublished) {
		v.State = parked.Unavailable
	}
	t.mu.Unlock()
	// The handler may have run without a claim, so only a person may repeat that.
	if isAcked && !wait.IsClosed(t.begun) {
		v.State, v.Err = parked.Stuck, errBypassed
	}
	if t.retry.Abandoned >= maxAbandoned {
		v.State, v.Err = parked.Stuck, errAbandoned
	}
	_, err := t.Park(ctx, v)
	return err
}

func await(ctx context.Context, ch <-chan struct{}) {
	select {
	case <-ch:
	case <-ctx.Done():
	}
}
