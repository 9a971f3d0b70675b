package operator

import (
	"context"
	"fmt"
)

// runPause pauses a handler and waits until it has stopped, so that a script can safely repair the
// handler's data next.
func (c *cli) runPause(ctx context.Context, req changeRequest) error {
	if err := c.runChange(ctx, req); err != nil {
		return err
	}

	paused, err := c.writer.waitUntilStopped(ctx, req.Owner)
	if err != nil {
		return fmt.Errorf("%w; don't change the handler's data yet, and run this command again to keep waiting", err)
	}
	if paused.wasEverIgnored() {
		c.printPauseCaution(paused)
		return nil
	}

	notice := "The handler has stopped. Make sure that every instance uses WithPause, " +
		"because an idle instance without it can't be detected and would still process its next event."
	if paused.LastProcessed.IsZero() {
		notice = "Can't confirm that the pause has taken effect, " +
			"because no processed events were found for this subscriber ID. " +
			`Unless the handler is new, run "idempotency status" to check the ID.`
	}
	_, err = fmt.Fprintln(c.out, notice)
	return err
}

func (p printer) printPauseCaution(paused *pausedHandler) {
	fmt.Fprintln(p.out, "Caution: the handler", paused.State())
}
