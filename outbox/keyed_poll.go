package outbox

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// pollPlan is what a [keyedForwarder] wants from a poll. It's decided before the transaction
// begins, because the transaction can run more than once on SQLite.
type pollPlan struct {
	needsFirstOffset bool
	needsScanStep    bool

	// loads lists the messages to load for the runs, and budget is what's left after them.
	loads  []queuedEntry
	budget budget
}

// pollResult is the outcome of a poll. Its other fields are set only if hasLease is true.
type pollResult struct {
	hasLease bool

	// loaded has those of the planned messages that still exist and aren't oversized.
	planned []queuedEntry
	loaded  []dialect.Message
	budget  budget

	// scanStep is nil if the poll didn't scan the table.
	scanStep *scanStep
}

// poll does the database work for one iteration of the main loop. While the table stays empty,
// that's just a peek.
func (f *keyedForwarder) poll(ctx context.Context, isPass bool) (pollResult, error) {
	plan := pollPlan{needsFirstOffset: true}

	wasIdle := f.tableState == tableEmpty && len(f.published) == 0
	switch {
	case isPass && f.pacer.followsCommit && !f.isDraining():
		// If the message has already gone, this poll gets no lease.
		f.tableState = tableHasMessages
		plan.needsFirstOffset = false

	case wasIdle:
		f.peek(ctx)
		if f.tableState == tableEmpty {
			return pollResult{}, nil
		}

		// If the peek found messages, the transaction doesn't have to check again.
		plan.needsFirstOffset = f.tableState == tableUnknown
	}

	// Claiming a table that has no owner takes queries, and only a pass can find a new owner's messages.
	err := f.outbox.checkOwner()
	if isPass || !f.hasLease() {
		err = f.outbox.claim(ctx)
	}
	if err != nil {
		return pollResult{}, err
	}

	// Decide on the scan first. Promoted retries count as ready queues, and could make it look
	// unnecessary.
	plan.needsScanStep = isPass || f.needsScanStep()
	f.index.promoteDueRetries()
	plan.loads, plan.budget = f.planLoads()
	f.hasLowRun = false

	// The lease holder knows from its index that messages are waiting. Only a drain needs to know
	// which one is first.
	isBusy := f.hasLease() && f.tableState == tableHasMessages && len(plan.loads) > 0
	if isBusy && !f.isDraining() {
		plan.needsFirstOffset = false
	}

	var result pollResult
	err = f.deletePublishedThen(ctx, func(conn *sql.Conn) error {
		var err error
		result, err = f.executePlan(ctx, conn, plan)
		return err
	})
	if err != nil {
		return pollResult{}, err
	}
	return result, nil
}

// executePlan tries to take or renew the lease and, if that succeeds, reads what the plan asks for.
func (f *keyedForwarder) executePlan(ctx context.Context, conn *sql.Conn, plan pollPlan) (pollResult, error) {
	if plan.needsFirstOffset {
		first, err := f.outbox.dialect.FirstOffset(ctx, conn)
		if err != nil {
			return pollResult{}, err
		}
		f.recordFirstOffset(first)
	}

	waiting, err := f.updateLease(ctx, conn)
	if err != nil || waiting.IsEmpty() {
		return pollResult{}, err
	}

	result := pollResult{hasLease: true, planned: plan.loads, budget: plan.budget}
	result.loaded, err = f.load(ctx, conn, plan.loads)
	if err != nil {
		return pollResult{}, err
	}

	if plan.needsScanStep {
		result.scanStep, err = f.index.readStep(ctx, f.outbox.dialect, conn, waiting)
		if err != nil {
			return pollResult{}, err
		}
	}
	return result, nil
}

// load reads the planned messages with a single query, apart from oversized ones.
func (f *keyedForwarder) load(ctx context.Context, conn *sql.Conn, planned []queuedEntry) ([]dialect.Message, error) {
	offsets := make([]int64, 0, len(planned))
	for _, e := range planned {
		if !isOversized(e.Entry) {
			offsets = append(offsets, e.Offset)
		}
	}
	if len(offsets) == 0 {
		return nil, nil
	}

	return f.outbox.dialect.Load(ctx, conn, offsets)
}
