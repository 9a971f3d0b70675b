package batch

import (
	"slices"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Member is one event's delivery as a batch sees it. It needs no lock, because the delivery is
// blocked in [Runner.Try] while the batch works on the member.
type Member struct {
	Delivery

	Msg       *message.Message
	Claim     event.Claim
	Arrival   *inbound.Arrival
	Deadlines *inbound.Deadlines
	Parker    *parked.Parker

	// slot is the message's share of the subscriber's concurrency limit. It's nil unless the
	// subscriber is kafkamessage.Parallel or amqpmessage.ParallelByKey.
	slot inbound.Slot

	// position is nil unless the handler is ordered and its subscriber can deliver several events
	// with one ordering key at once.
	position *position

	verdict verdict
	result  Result

	// hasTriedClaim reports whether the store has been asked to claim the event.
	hasTriedClaim bool

	// failures counts the failed transactions that included the event, and a slow one counts more
	// than once. At [limits.MaxFailedParts], the event runs alone.
	failures int

	// released is done when the batch has handed the member back to its delivery.
	released sync.WaitGroup

	// afterAttempt holds the callbacks that [Member.Attempted] runs.
	afterAttempt []func()
}

// Delivery is what a batch needs from each event's delivery. The same checks run when an event has
// a transaction to itself.
type Delivery interface {
	progress.Subject

	// Admit returns an error if the handler must not get the event even though it isn't a
	// duplicate.
	Admit() error

	// Prepare returns an error if the transaction must not commit even though the handler
	// succeeded.
	Prepare(produced []*message.Message) ([]*message.Message, error)
}

// Result is what a batch found out about one event. Unless Committed, Duplicate or Err is set, the
// event has to run alone.
type Result struct {
	// Committed is the context in which the handler processed the event.
	Committed *handlerctx.Context

	// Duplicate is the event's existing claim.
	Duplicate *event.Record

	// Err means that the event must not run alone. The handler is paused, or committed the
	// transaction itself and then failed, or the event has to be sent back with [WaitOrPostpone].
	Err error

	// Doubt accompanies Err if the handler may have committed the transaction itself.
	Doubt *transaction.Doubt

	// UnknownCommit is set if the batch's COMMIT got no response.
	UnknownCommit *transaction.UnknownCommit

	// Size is the number of events that shared the transaction, and Took times its phases.
	Size int
	Took event.Durations
}

// isFinal reports whether the delivery has nothing left to wait for, skip or run.
func (r *Result) isFinal() bool {
	return r.Committed != nil || r.Err != nil
}

// verdict says how a member leaves its batch.
type verdict uint8

const (
	// verdictNone means that the batch is still working on the member.
	verdictNone verdict = iota

	// verdictFinished means that the member has its result.
	verdictFinished

	// verdictAlone means that the member's delivery has to make an attempt of its own.
	verdictAlone

	// verdictBlocked means that the member has to wait for an earlier event with its ordering key,
	// and then join another batch.
	verdictBlocked

	// verdictOnlyMember means that no other event joined. The member's own attempt stands in for
	// the batch, and the next batch fills up in the meantime.
	verdictOnlyMember
)

// Attempted unblocks the batches and events that are waiting for the member's attempt. The outcome
// is zero if the attempt failed.
func (m *Member) Attempted(outcome event.Outcome) {
	if outcome == event.Processed || outcome == event.Duplicate {
		m.position.settle()
	}

	for _, callback := range m.afterAttempt {
		callback()
	}
}

// inviteNext asks the subscriber for the next event with the member's ordering key.
func (m *Member) inviteNext() {
	m.position.inviteNext(m.Msg)
}

// isRecalled reports whether the broker wants the message back, in which case another consumer may
// already have moved past the event.
func (m *Member) isRecalled() bool {
	return m.Deadlines.Ctx.Err() != nil
}

func (m *Member) isOrdered() bool {
	return m.position != nil
}

func (m *Member) hasVerdict() bool {
	return m.verdict != verdictNone
}

// undecided returns the members that have no verdict yet, in a new slice.
func undecided(members []*Member) []*Member {
	return slices.DeleteFunc(slices.Clone(members), (*Member).hasVerdict)
}

// canRunAlone reports whether there is just one member, and it has no earlier event to wait for.
func canRunAlone(members []*Member) bool {
	return len(members) == 1 && members[0].position.isFirst()
}

func eventIDsOf(members []*Member) []string {
	ids := make([]string, len(members))
	for i, m := range members {
		ids[i] = m.Claim.EventID
	}
	return ids
}
