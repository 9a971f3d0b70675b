package batch

import (
	"bytes"
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
)

// round is one try at committing a group of members in a single transaction.
type round struct {
	// members are in the order in which they arrived.
	members []*Member

	// fresh lists the members that the handler gets. Each of the others is either a known duplicate
	// or a second copy of a fresh event.
	fresh []*Member

	// commit lets later rounds wait for this one.
	commit *commit

	// dependencies are other rounds' unfinished commits that contain earlier events with the
	// members' ordering keys.
	dependencies []*commit
}

// runRounds runs rounds until every member has a verdict or a round fails. One round is usually
// enough. But if it finds duplicates or events that have to leave, it ends without calling the
// handler, and another round starts over with the rest.
//
// The loop ends because each such round gives a member a verdict, finds a duplicate, or stops
// depending on a commit.
func (r *Runner) runRounds(h *Handler, members []*Member, letNextBegin func()) error {
	endTurn := r.Turns.Take(members[0].Claim.SubscriberID)
	defer endTurn()

	for len(members) > 0 {
		rd := selectRound(members)

		if len(rd.fresh) == 0 {
			rd.skipDuplicates()
		} else if err := r.runTransaction(h, rd, letNextBegin); err != nil {
			return err
		}

		members = undecided(members)
	}
	return nil
}

// runTransaction claims the round's fresh events, runs the handler and commits. The first event's
// deadlines apply to the whole transaction.
//
// It returns nil without committing if it finds duplicates or the members aren't all admitted. The
// members that still have no verdict then get another round.
func (r *Runner) runTransaction(h *Handler, rd *round, letNextBegin func()) error {
	defer close(rd.commit.ended)

	first := rd.fresh[0]
	claimCtx, newHandlerCtx, cancel := first.Deadlines.AttemptContext(first.Claim.SubscriberID)
	defer cancel()

	watch := &progress.Watch{
		Outages:    r.Outages,
		Subject:    first,
		Batch:      eventIDsOf(rd.fresh),
		ReceivedAt: first.Arrival.At,
	}
	defer watch.StopWaiting()

	claimed, err := r.claimEvents(claimCtx, h, rd.fresh, watch)
	if err != nil {
		return err
	}
	if !claimed.isClaimed() {
		return r.recordDuplicates(rd.members, claimed.duplicates, watch.Took)
	}
	tx := claimed.tx

	areAdmitted := rd.admitOrRollBack(claimCtx, tx)
	if !areAdmitted {
		return nil
	}

	handlerCtx := newHandlerCtx()
	w := r.newWork(handlerCtx, h, tx, rd.fresh)
	if canOverlapCommit(h, tx) {
		w.beforeCommit = func() {
			rd.commit.acceptsDependents.Store(true)
			letNextBegin()
		}
	}

	// Run manages only one event's context, and w looks after the others.
	firstEventCtx := &w.events[0].ctx
	end := transaction.Run(handlerCtx, tx, firstEventCtx, w, watch)
	w.recordResults(end, watch.Took)
	if end.Err != nil {
		return end.Err
	}

	rd.recordCopies(tx)
	rd.finish()
	return nil
}

// selectRound selects the members that can share a transaction, and gives the others a verdict.
func selectRound(members []*Member) *round {
	rd := &round{
		members: make([]*Member, 0, len(members)),
		fresh:   make([]*Member, 0, len(members)),
		commit:  &commit{ended: make(chan struct{})},
	}
	freshByID := make(map[string]*Member, len(members))

	for _, m := range members {
		original := freshByID[m.Claim.EventID]
		isConflict := original != nil && !bytes.Equal(original.Claim.Fingerprint, m.Claim.Fingerprint)
		if m.isRecalled() || isConflict {
			m.verdict = verdictAlone
			continue
		}

		hasEntered := m.position.tryEnter(rd)
		if !hasEntered {
			m.verdict = verdictBlocked
			continue
		}

		rd.members = append(rd.members, m)
		if original == nil && m.result.Duplicate == nil {
			freshByID[m.Claim.EventID] = m
			rd.fresh = append(rd.fresh, m)
		}
	}

	return rd
}

// skipDuplicates finishes a round that has no fresh events, and therefore needs no transaction. If
// a dependency doesn't commit in time, the members stay undecided for the next round.
func (rd *round) skipDuplicates() {
	if rd.waitForDependencies() {
		rd.finish()
	}
}

// admitOrRollBack reports whether the handler may get all the fresh members. If not, it rolls back
// to release their claims. The rollback is deferred so that it also follows a panic.
func (rd *round) admitOrRollBack(ctx context.Context, tx transaction.Tx) (areAdmitted bool) {
	defer func() {
		if !areAdmitted {
			// The error doesn't matter, since the handler hasn't run and we never commit tx.
			_ = transaction.Rollback(ctx, tx)
		}
	}()

	return rd.admit()
}

// admit gives a verdict to each fresh member that the handler must not get, and reports whether the
// round can go ahead. Only the refused members leave the batch, or a single parked ordering key
// would break up every batch until an operator dealt with it.
func (rd *round) admit() bool {
	// If a dependency doesn't commit in time, the next round leaves out the events behind it.
	if !rd.waitForDependencies() {
		return false
	}

	for _, m := range rd.fresh {
		// The event could be claimed, which shows that no earlier transaction committed it.
		m.result.UnknownCommit.RuleOut()
		m.result.UnknownCommit = nil

		if m.isRecalled() {
			m.verdict = verdictAlone
		} else if err := m.Admit(); err != nil {
			// The event's own attempt repeats the check, and handles the error.
			m.verdict = verdictAlone
		}
	}
	return !slices.ContainsFunc(rd.fresh, (*Member).hasVerdict)
}

// canOverlapCommit reports whether the next batch may begin while tx is committing.
//
// Above Read Committed, the next batch would take a snapshot without this batch's writes, and fail
// on any row that both change. And if the next batch is going to check for duplicates before it
// claims, that check would miss this batch's events.
func canOverlapCommit(h *Handler, tx transaction.Tx) bool {
	return tx.IsReadCommitted() && !h.hadDuplicates.Load()
}

// recordCopies marks the second copies of the events that tx has committed as duplicates.
func (rd *round) recordCopies(tx transaction.Tx) {
	for _, m := range rd.members {
		isCopy := m.result.Committed == nil && m.result.Duplicate == nil
		if isCopy {
			m.result = Result{
				Duplicate: &event.Record{Claim: m.Claim, ClaimedAt: tx.ClaimedAt()},
				Size:      len(rd.members),
			}
		}
	}
}
