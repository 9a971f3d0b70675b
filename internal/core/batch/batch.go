// Package batch lets the events of one handler try a transaction together. That try does not count as an attempt. An event that it
// does not settle goes on alone, so nothing here retries, parks or refuses an event.
package batch

import (
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Runner has what the batches of one middleware share. Its fields never change.
type Runner struct {
	Store   Store
	Events  *event.Reader
	Turns   *wait.Turns
	Logger  watermill.LoggerAdapter
	Outages *progress.Outages
	Tracer  Tracer
	// MaxTransactions is how many events the store can have in transactions at once.
	MaxTransactions int
}

// Tracer watches the handler for likely mistakes.
type Tracer interface {
	handlerctx.Tracer
	// BatchStarting precedes Handle, which gets only the first event.
	BatchStarting(first event.Info, eventIDs []string)
	// Handle must call run, which runs the handler in tx.
	Handle(info event.Info, tx any, run func())
	// Ended is called for each event after the transaction has ended.
	Ended(info event.Info, writes event.Writes, isCommitted bool)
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
	place  *place
	result Result
	// isChecked reports whether the store has been asked for the claim.
	isChecked bool
	// failures counts toward [limits.MaxFailedParts].
	failures int
	verdict  verdict
	// released is done when the batch no longer uses the member.
	released     sync.WaitGroup
	afterAttempt []func()
}

// verdict is how a member leaves its batch.
type verdict uint8

const (
	undecided verdict = iota
	// finished means that the member has its result.
	finished
	// alone means that the member makes an attempt of its own.
	alone
	// blocked means that it waits for an earlier event of its ordering key, and then joins another batch.
	blocked
	// onlyMember means that it has met no other event. Its attempt takes the place of the batch, while the next one gathers.
	onlyMember
)

// Delivery has the methods that a delivery also offers to a transaction of its own.
type Delivery interface {
	progress.Subject
	// Admit returns an error if the handler must not get the event, although its claim was free.
	Admit() error
	// Prepare returns an error if the transaction must not commit, although the handler has succeeded.
	Prepare(produced []*message.Message) ([]*message.Message, error)
}

// Result is what a batch has found out about one event. Unless Committed, Duplicate or Err is set, the event goes on alone.
type Result struct {
	// Committed is the context in which the handler has processed the event.
	Committed *handlerctx.Context
	Duplicate *event.Record
	// Err rules out an attempt. Either the handler has committed by itself and then failed, or the event needs [Postpone].
	Err error
	// UnknownCommit is nil unless COMMIT got no answer.
	UnknownCommit *transaction.UnknownCommit

	Size int
	Took event.Durations
}

// Try returns when a batch has settled the event, or when the event may make an attempt of its own. The caller must call
// [Member.Attempted] in either case.
func (r *Runner) Try(h *Handler, m *Member) Result {
	ctx, hasTried := m.Deadlines.Ctx, m.Arrival.HasTriedBatch.Swap(true)
	m.result, m.slot, m.place = Result{Size: 1}, inbound.SlotOf(ctx), placeOf(ctx)
	// A running handler may have published the message in memory. It may wait for the message, and hold what a batch needs.
	if handlerctx.From(ctx).IsRunning() {
		return m.result
	}
	if r.Turns.IsOneByOne {
		return m.result
	}
	// An event that has failed or was parked is likely to break a batch.
	if !hasTried && !m.Parker.IsRetry() && !h.isUnsupported.Load() {
		r.join(h, m, func() { m.place.invite(m.Msg) })
	}
	for m.verdict == blocked {
		fetchLater, ok := m.place.awaitRejoin(ctx)
		if !ok {
			return Result{Err: errEarly}
		}
		r.join(h, m, fetchLater)
	}
	if m.result.Committed != nil || m.result.Err != nil {
		return m.result
	}
	if !m.place.await(ctx) {
		return Result{Err: errEarly}
	}
	// The batch may have admitted the event, but parking must judge it by its own attempt.
	m.Parker.NewAttempt()
	if m.result.Duplicate == nil {
		// Each call starts a goroutine that may wait as long as an outage lasts.
		if !hasTried {
			m.slot.TakeBack()
		}
		r.awaitRoom(h, m)
	}
	return m.result
}

// Attempted lets those go on who wait for the member's attempt. The outcome is empty after a failure.
func (m *Member) Attempted(outcome event.Outcome) {
	if outcome == event.Processed || outcome == event.Duplicate {
		m.place.settle()
	}
	for _, do := range m.afterAttempt {
		do()
	}
}

// join returns when the member has a verdict.
func (r *Runner) join(h *Handler, m *Member, onJoined func()) {
	m.verdict = undecided
	m.released.Add(1)
	b, isFirst := h.queue.join(m)
	onJoined()
	if isFirst {
		probeOf(m.Deadlines.Ctx).await(&h.queue, b)
		members := h.queue.begin(b)
		if len(members) == 1 && m.place.isFirst() {
			m.verdict, m.afterAttempt = onlyMember, []func(){func() { r.end(h, b, members) }}
			return
		}
		go r.lead(h, b, members)
	}
	m.released.Wait()
}

// awaitRoom bounds the single attempts of a handler. It has hundreds of events at once, and batches and other handlers would queue behind
// them for a connection.
func (r *Runner) awaitRoom(h *Handler, m *Member) {
	// Without batches, the handler is an ordinary one, whose events may wait for different databases.
	if h.isUnsupported.Load() || m.verdict == onlyMember {
		return
	}
	h.makeSingles.Do(func() { h.singles = make(chan struct{}, min(max(r.MaxTransactions-1, 1), limits.MaxSingleAttempts)) })
	select {
	case h.singles <- struct{}{}:
		m.afterAttempt = append(m.afterAttempt, func() { <-h.singles })
	case <-m.Deadlines.Ctx.Done():
	}
}

// end wakes the next batch, and logs once if batches stay small.
func (r *Runner) end(h *Handler, b *batch, members []*Member) {
	if advice := h.queue.end(b, members); advice != "" {
		r.Logger.Info(advice, watermill.LogFields{"handler": h.name, "subscriber": members[0].Claim.SubscriberID})
	}
}
