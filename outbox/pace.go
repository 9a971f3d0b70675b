package outbox

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

const (
	// passInterval is the time between the starts of two passes in heavy traffic. A pass costs about
	// the same for one message as for dozens, so it pays to let them accumulate.
	passInterval = 25 * time.Millisecond

	// passBurst is how many passes may follow each other without a pause after a quiet spell, so that
	// a chain of handlers doesn't wait at every step. Each step takes a pass and a follow-up.
	passBurst = 10

	// standbyBackoff is added to the interval each time another instance turns out to be forwarding.
	// It's small because the lease changes hands often in moderate traffic, and only keeps a large
	// fleet from crowding around the lease in heavy traffic.
	standbyBackoff = 2 * time.Millisecond
)

// pacer decides when a forwarder makes its next pass, which is a poll that looks for new messages.
// Every commit leads to a pass, but passes that do more than peek start passInterval apart on
// average. An idle forwarder peeks every pollInterval.
//
// Only Wake is safe for concurrent use.
type pacer struct {
	// wakeups interrupts a waiting forwarder, which then has to call nextPassAt again.
	wakeups chan struct{}

	// hasCommit is set if a message has been committed since the latest pass began.
	hasCommit atomic.Bool

	// startedAt is when the latest pass began, and followsCommit says whether a commit asked for it.
	startedAt     time.Time
	followsCommit bool

	// hasFollowUp is set from a call to followUp until the end of the next pass.
	hasFollowUp bool

	// interval is passInterval, plus any standbyBackoff.
	interval time.Duration

	// allowedAt is the earliest time for the next pass, and dueAt is when it starts without a commit.
	allowedAt time.Time
	dueAt     time.Time
}

func newPacer() *pacer {
	return &pacer{wakeups: make(chan struct{}, 1), interval: passInterval}
}

// Wake implements [handlerctx.Waker].
func (p *pacer) Wake() {
	if !p.hasCommit.Swap(true) {
		notify(p.wakeups)
	}
}

// beginPass must be called before the pass reads the table, or a commit in between would be missed.
func (p *pacer) beginPass() {
	p.startedAt = time.Now()
	p.followsCommit = p.hasCommit.Swap(false)
}

// endPass schedules the next pass.
func (p *pacer) endPass(hasFoundMessages bool) {
	wasFollowUp := p.hasFollowUp
	p.hasFollowUp = false

	switch {
	case hasFoundMessages, wasFollowUp:
		// More messages may follow from InTx or another process, without a commit to announce them.
		p.interval = passInterval
	case p.followsCommit:
		// Another instance has the lease. It may release it without having seen the message, so this
		// one has to look again. But the longer the other stays busy, the less likely that is.
		p.interval = min(p.interval+standbyBackoff, pollInterval)
	default:
		p.dueAt = time.Now().Add(pollInterval)
		return
	}
	p.dueAt = p.startedAt.Add(p.interval)

	savedUp := min(max(p.startedAt.Sub(p.allowedAt), 0), (passBurst-1)*passInterval)
	p.allowedAt = p.dueAt.Add(-savedUp)
}

// followUp brings the next pass forward once messages have been published. If the pace allows it at
// once, that pass also deletes them, which saves a transaction.
func (p *pacer) followUp() {
	p.hasFollowUp = true
	p.dueAt = p.allowedAt
}

func (p *pacer) nextPassAt() time.Time {
	if p.hasCommit.Load() {
		return p.allowedAt
	}
	return p.dueAt
}

func (p *pacer) isPassDue() bool {
	return !time.Now().Before(p.nextPassAt())
}

// waitForPass waits until a pass is due or ctx is canceled.
func (p *pacer) waitForPass(ctx context.Context) {
	for ctx.Err() == nil && !p.isPassDue() {
		select {
		case <-p.wakeups:
		case <-time.After(time.Until(p.nextPassAt())):
		case <-ctx.Done():
		}
	}
}

// wakeAfterCommit arranges for the handler's commit to wake a forwarder of the table at loc. It
// does nothing outside a handler, because the library can't tell when the user commits.
func (o *Outbox) wakeAfterCommit(ctx context.Context, loc dialect.Location) {
	handler := handlerctx.From(ctx)
	if handler == nil {
		return
	}

	if f := runningForwarders.find(o, loc); f != nil {
		handler.WakeAfterCommit(f.pacer)
	}
}

// notify sends a signal on a buffered channel, unless one is already pending.
func notify(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
