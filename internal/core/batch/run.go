package batch

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
)

// unsupportedError says that the store refuses all batches. An error of the handler may wrap [errors.ErrUnsupported] as well.
type unsupportedError struct{ error }

// round is the members of one transaction, in their order.
type round struct {
	members []*Member
	// fresh has those that the handler gets. The others are duplicates, or copies of a fresh one.
	fresh  []*Member
	commit *commit
	// reliesOn has the commits under way that have earlier events of the members.
	reliesOn []*commit
}

// run claims the events and calls the handler. If some events must leave, it begins again with the others.
func (r *Runner) run(h *Handler, members []*Member, letNextBegin func()) (err error) {
	defer r.Turns.Take(members[0].Claim.SubscriberID)()
	for ; len(members) > 0 && err == nil; members = without(members, hasVerdict) {
		if next := newRound(members); len(next.fresh) > 0 {
			err = r.transact(h, next, letNextBegin)
		} else if next.awaitEarlier() {
			next.finish()
		}
	}
	return err
}

// newRound gives a verdict to the members that it leaves out.
func newRound(members []*Member) *round {
	next := &round{members: make([]*Member, 0, len(members)), fresh: make([]*Member, 0, len(members)), commit: &commit{ended: make(chan struct{})}}
	originals := make(map[string]*Member, len(members))
	for _, m := range members {
		original := originals[m.Claim.EventID]
		switch {
		case isRecalled(m), original != nil && !bytes.Equal(original.Claim.Fingerprint, m.Claim.Fingerprint):
			m.verdict = alone
			continue
		case !m.place.enter(next):
			m.verdict = blocked
			continue
		case original == nil && m.result.Duplicate == nil:
			originals[m.Claim.EventID] = m
			next.fresh = append(next.fresh, m)
		}
		next.members = append(next.members, m)
	}
	return next
}

// transact runs one transaction, within the time that the first event has.
func (r *Runner) transact(h *Handler, this *round, letNextBegin func()) (err error) {
	defer close(this.commit.ended)
	first := this.fresh[0]
	ctx, onClaimed, cancel := first.Deadlines.AttemptContext(first.Claim.SubscriberID)
	defer cancel()
	watch := &progress.Watch{Outages: r.Outages, Subject: first, Batch: eventIDsOf(this.fresh), ReceivedAt: first.Arrival.At}
	defer watch.StopWaiting()

	var tx transaction.Tx
	var records []*event.Record
	watch.Measure(ctx, progress.TheClaim, nil, func() { tx, records, err = r.claim(ctx, h, this.fresh) })
	switch {
	case errors.Is(err, errors.ErrUnsupported):
		return unsupportedError{err}
	case err != nil:
		return err
	case tx == nil:
		return r.noteDuplicates(this.members, records, watch.Took)
	case !this.admit(ctx, tx):
		return nil
	}

	ctx = onClaimed()
	w := r.newWork(ctx, h, tx, this.fresh)
	// Above Read Committed, the next batch would begin with a snapshot that lacks this one, and fail on a row that both change.
	// Its look for duplicates would miss those of this one.
	if tx.IsReadCommitted() && !h.hadDuplicates.Load() {
		w.beforeCommit = func() { this.commit.isUnderWay.Store(true); letNextBegin() }
	}
	end := transaction.Run(ctx, tx, &w.events[0].ctx, w, watch)
	for i, m := range this.fresh {
		end.LogIfCutShort(&w.events[i].ctx)
		r.Tracer.Ended(m.Info(), end.Writes, end.Err == nil)
		switch handler := &w.events[i].ctx; {
		case end.Err == nil:
			m.result = Result{Committed: handler, Size: len(this.fresh), Took: watch.Took}
		case end.IsHalfDone:
			m.verdict, m.result = finished, Result{Err: end.Err, Size: len(this.fresh), Took: watch.Took}
		case end.UnknownCommit != nil:
			m.result.UnknownCommit = end.UnknownCommit.For(handler)
		}
	}
	if end.Err != nil {
		return end.Err
	}
	for _, m := range this.members {
		if isCopy := m.result.Committed == nil && m.result.Duplicate == nil; isCopy {
			m.result = Result{Duplicate: &event.Record{Claim: m.Claim, ClaimedAt: tx.ClaimedAt()}, Size: len(this.members)}
		}
	}
	this.finish()
	return nil
}

// admit reports whether the handler may get all fresh members. If not, it rolls back, because tx holds their claims. The others stay
// together, or one parked key would break each batch until a person had looked at it.
func (r *round) admit(ctx context.Context, tx transaction.Tx) (areAdmitted bool) {
	defer func() {
		if !areAdmitted {
			_ = transaction.Rollback(ctx, tx)
		}
	}()
	if !r.awaitEarlier() {
		return false
	}
	for _, m := range r.fresh {
		// The claim was free, so no earlier transaction has committed.
		m.result.UnknownCommit = nil
		if isRecalled(m) || m.Admit() != nil {
			m.verdict = alone
		}
	}
	return !slices.ContainsFunc(r.fresh, hasVerdict)
}

// finish ends a round whose members all have a committed claim. A function of AfterCommit may stand for all of them, so the functions
// run before any message is acked.
func (r *round) finish() {
	timeout := limits.CleanupTimeout
	for _, m := range r.members {
		m.verdict = finished
		handler := m.result.Committed
		if handler == nil && m.result.UnknownCommit.Wrote(m.result.Duplicate) {
			handler = m.result.UnknownCommit.Handler
		}
		// If all functions hang, they take less than three timeouts together. If only one does, the others have time enough.
		if handler != nil && handler.RunAfterCommit(m.Deadlines.Ctx, timeout, m.Info) {
			timeout = max(timeout/4, limits.CleanupTimeout/time.Duration(len(r.members)))
		}
	}
	for _, m := range r.members {
		m.place.settle()
	}
	r.commit.hasSucceeded = true
}

func eventIDsOf(members []*Member) []string {
	ids := make([]string, len(members))
	for i, m := range members {
		ids[i] = m.Claim.EventID
	}
	return ids
}

// isRecalled reports whether the broker wants the message back. Another consumer may be past the event by now.
func isRecalled(m *Member) bool { return m.Deadlines.Ctx.Err() != nil }
