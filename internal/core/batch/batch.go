// Package batch lets the events of one handler try a transaction together. That try does not count as an attempt. An event that it
// does not settle goes on alone, so nothing here retries, parks or refuses an event.
package batch

import (
	"errors"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Runner has what the batches of one middleware share. Its fields never change.
type Runner struct {
	Store   Store
	Turns   *wait.Turns
	Logger  watermill.LoggerAdapter
	Outages *progress.Outages
	Tracer  Tracer
}

// Tracer watches the handler for likely mistakes.
type Tracer interface {
	handlerctx.Tracer
	// Handle must call run, which runs the handler in tx.
	Handle(info event.Info, tx any, run func())
}

// Member is the delivery of an event, as a batch sees it. The delivery waits in [Runner.Try] while the batch uses its parts.
type Member struct {
	Delivery
	Msg       *message.Message
	Claim     event.Claim
	Arrival   *inbound.Arrival
	Deadlines *inbound.Deadlines
	Parker    *parked.Parker

	slot   inbound.Slot
	result Result
}

// Delivery has the methods that a delivery also offers to a transaction of its own.
type Delivery interface {
	progress.Subject
	// Admit returns an error if the handler must not get the event, although its claim was free.
	Admit() error
	// Prepare returns an error if the transaction must not commit, although the handler has succeeded.
	Prepare(produced []*message.Message) ([]*message.Message, error)
}

// Result is what a batch has found out about one event. Unless Committed, Duplicate or HalfDone is set, the event goes on alone.
type Result struct {
	// Committed is the context in which the handler has processed the event.
	Committed *handlerctx.Context
	Duplicate *event.Record
	// HalfDone is the error of a handler that has committed by itself and then failed. Another attempt would repeat its writes.
	HalfDone error
	// Doubt is nil unless COMMIT got no answer.
	Doubt *transaction.Doubt

	Size int
	Took event.Durations
}

// Try returns when the event's batch has ended. The caller must call leave after its attempt. An event that has met no other
// runs alone, and the next batch gathers in the meantime.
func (r *Runner) Try(h *Handler, m Member) (_ Result, leave func()) {
	m.result, leave = Result{Size: 1}, func() {}
	if !h.mayJoin(&m) {
		return m.result, leave
	}
	m.slot = inbound.SlotOf(m.Deadlines.Ctx)
	b, isFirst := h.queue.join(&m)
	if isFirst {
		probeOf(m.Deadlines.Ctx).await(&h.queue, b)
		members := h.queue.begin(b)
		if len(members) == 1 {
			return m.result, func() { r.end(h, b, members) }
		}
		r.lead(h, b, members)
	}
	<-b.done
	if m.result.Committed == nil && m.result.HalfDone == nil {
		// The batch may have admitted the event, but parking must judge it by its own attempt.
		m.Parker.NewAttempt()
		if m.result.Duplicate == nil {
			m.slot.TakeBack()
		}
	}
	return m.result, leave
}

// mayJoin keeps out an event that has been in a batch or was parked, because it is likely to break another. It also keeps out a message
// that a running handler has published in memory. That handler may wait for it and hold what the batch needs.
func (h *Handler) mayJoin(m *Member) bool {
	return !m.Arrival.HasTriedBatch.Swap(true) && !m.Parker.IsRetry() && !handlerctx.From(m.Deadlines.Ctx).IsRunning() && !h.isUnsupported.Load()
}

// lead runs a batch to its end.
func (r *Runner) lead(h *Handler, b *batch, members []*Member) {
	defer r.end(h, b, members)
	// The batch has a goroutine of its own, so that a handler's runtime.Goexit ends no delivery.
	var running sync.WaitGroup
	err := errors.New("the handler left by runtime.Goexit")
	running.Go(func() { err = fault.Guard(func() error { return r.run(h, members, b.letNextBegin) }) })
	// If the members kept their slots, the next batch could only gather the rest, and each would have half of the subscriber's n.
	for _, m := range members {
		if b.mayLend {
			m.slot.Lend()
		}
	}
	running.Wait()
	r.logFailure(h, members[0], len(members), err)
}

// end wakes the members, and logs once if batches do not form.
func (r *Runner) end(h *Handler, b *batch, members []*Member) {
	if areKeptApart := h.queue.end(b, len(members)); !areKeptApart {
		return
	}
	advice := "give them different ordering keys, and let the subscriber deliver many at once; see docs/guides/batches.md"
	if members[0].slot == nil {
		advice = "its subscriber delivers too few at once, so use kafkamessage.Parallel or amqpmessage.ParallelByKey"
	}
	r.Logger.Info(oneByOne+advice, watermill.LogFields{"handler": h.name, "subscriber": members[0].Claim.SubscriberID})
}

// logFailure logs no error, because no event has failed yet. If they all succeed alone, only this line shows why the handler is slow.
func (r *Runner) logFailure(h *Handler, first *Member, events int, err error) {
	switch fields := (watermill.LogFields{"handler": h.name, "subscriber": first.Claim.SubscriberID}); {
	case errors.As(err, new(unsupportedError)):
		if !h.isUnsupported.Swap(true) {
			r.Logger.Error(oneByOne+"the store cannot claim a batch", err, fields)
		}
	case err != nil && !errors.Is(err, fault.ErrHalfDone):
		r.Logger.Info("idempotency: batch failed; its events run again one by one", fields.Add(watermill.LogFields{"events": events, "err": err.Error()}))
	}
}
