package delivery

import (
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
)

// processReplayed reports the result to the replay, since outer middleware would dead-letter an error.
func (d *delivery) processReplayed() {
	// The replay takes an ack for the end of the delivery, so it's no longer listening.
	if d.arrival.IsAcked() {
		return
	}

	// A batch handler gets its events one by one, which is no mistake here.
	d.arrival.HasTriedBatch.Store(true)

	_, err := d.process()

	outcome := d.result.Outcome
	if d.result.IsFailureHandled {
		outcome = event.Failed
	}
	d.replay.End(d.claim.EventID, outcome, err)
}

// claimToInsert returns the event's claim, with the topic that gets a replayed one past the pause.
func (d *delivery) claimToInsert() event.Claim {
	claim := d.claim
	if d.replay != nil {
		claim.Topic = pause.ReplayTopic
	}
	return claim
}

// handleReplayed runs the handler under the replay's supervision, and drops the messages that it returns.
func (d *delivery) handleReplayed(handlerCtx *handlerctx.Context) error {
	return d.replay.Handle(handlerCtx, handlerctx.OpenTx(handlerCtx.Tx), func() error {
		// The replay may run the handler twice in a transaction that it's going to roll back.
		d.resetStandIn().SetContext(handlerCtx)

		messages, err := d.handle(handlerCtx)
		if len(messages) > 0 {
			d.replay.DropMessages()
		}
		return err
	})
}
