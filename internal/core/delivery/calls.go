package delivery

import (
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// attemptWithCall makes an attempt, followed by the external call that the handler requested
// through Call.Once, if any. Calls are made between attempts so that they never hold a transaction
// open. The next attempt runs the handler again with the saved result.
func (d *delivery) attemptWithCall() attemptResult {
	var result attemptResult

	// If a call is left over from the previous attempt, its result has to be saved before the
	// handler can run again.
	if !d.calls.HasPending() {
		if err := d.calls.WaitForRun(d.Ctx); err != nil {
			return failed(fault.Database, err)
		}
		result = d.attemptWhenResumed()
	}

	if d.calls.HasPending() {
		defer d.watch.Begin(d.Ctx, progress.PhaseCall, nil).End()
		result.kind, result.err = d.calls.MakePending(d.Ctx)
	}

	return result
}

// closeCalls tries once more to save any unsaved call result, which is lost when the delivery ends.
func (d *delivery) closeCalls() {
	if err := d.calls.Close(d.Ctx); err != nil {
		const line = "idempotency: can't save the outcome of an external call; " +
			"if the web UI lists the call as uncertain, follow docs/guides/operate.md#settle-uncertain-calls"
		d.runner.Logger.Error(line, err, d.Info().Fields())
	}
}
