package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
)

// reportChange tells the user about a change that has taken effect.
func (c *cli) reportChange(ctx context.Context, done *change) {
	fmt.Fprintln(c.out, cliNotice(done))
	if c.isWaitingForResume(ctx, done) {
		fmt.Fprintln(c.out, retryPausedText)
	}
}

// isWaitingForResume reports whether a change scheduled a retry for a handler that is paused.
func (c *cli) isWaitingForResume(ctx context.Context, done *change) bool {
	switch {
	case done.startedSingleRetry():
		return areRetriesPaused(ctx, c.store, done.Parked.Name)
	case done.startedBulkRetry():
		return areRetriesPaused(ctx, c.store, done.Owner)
	default:
		return false
	}
}

// cliNotice says what a change did. If its IDs may be mistyped, the notice includes the command
// that takes it back.
func cliNotice(done *change) string {
	if !done.mayBeMistyped {
		return done.successNotice(done.execution.events)
	}

	args := []string{done.undo.command, done.Owner}
	if done.needsID() {
		args = append(args, done.ID)
	}
	return done.undo.notice + " If you made a typo, undo it with:\n  " + cmdline.Format(args...)
}
