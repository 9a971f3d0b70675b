package delivery

import (
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// batchHandler returns the batch handler that the message is meant for, or nil if the event has to
// run alone.
func (d *delivery) batchHandler() *batch.Handler {
	if d.Batches == nil {
		return nil
	}
	return batch.HandlerOf(d.msg.Context())
}

// runInBatch processes the event in a transaction shared with other events. If the batch doesn't
// produce an outcome for this event, the event runs alone instead.
func (d *delivery) runInBatch(handler *batch.Handler) attemptResult {
	member := &batch.Member{
		Delivery:  d,
		Msg:       d.msg,
		Claim:     d.claim,
		Arrival:   d.arrival,
		Deadlines: &d.Deadlines,
		Parker:    &d.parker,
	}
	result := d.Batches.Try(handler, member)
	defer func() {
		member.Attempted(d.result.Outcome)
	}()

	d.result.BatchSize = result.Size
	d.watch.Took = result.Took
	if result.UnknownCommit != nil {
		d.unknownCommit = result.UnknownCommit
	}

	switch {
	case result.Committed != nil:
		return d.finishProcessed(result.Committed, nil)
	case result.Duplicate != nil:
		return d.skipDuplicate(result.Duplicate)
	case result.Err != nil:
		return failed(fault.Handler, result.Err)
	default:
		return d.runAlone()
	}
}
