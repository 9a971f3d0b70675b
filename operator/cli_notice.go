package operator

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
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

	ids := []string{done.Owner}
	if done.needsID() {
		ids = append(ids, done.ID)
	}
	return done.undo.notice + " If you made a typo, undo it with:\n  " + commandLine(done.undo.command, ids)
}

// commandLine returns a command that passes exactly these IDs when it is pasted into bash or zsh.
// If the shell dropped a trailing space, the command would resume the real handler or delete the
// real event's claim.
func commandLine(command string, ids []string) string {
	words := []string{"idempotency", command}
	if slices.ContainsFunc(ids, func(id string) bool { return strings.HasPrefix(id, "-") }) {
		words = append(words, "--")
	}

	for _, id := range ids {
		words = append(words, shellQuote(id))
	}
	return strings.Join(words, " ")
}

var shellSafe = regexp.MustCompile(`^[\w./:@-]+$`)

func shellQuote(id string) string {
	if shellSafe.MatchString(id) {
		return id
	}
	if !strings.ContainsFunc(id, isInvisible) {
		return "'" + strings.ReplaceAll(id, "'", `'\''`) + "'"
	}

	// Invisible characters don't survive copying from a terminal, so they need escapes.
	var escaped strings.Builder
	for _, b := range []byte(id) {
		if shellSafe.Match([]byte{b}) {
			escaped.WriteByte(b)
		} else {
			fmt.Fprintf(&escaped, `\x%02x`, b)
		}
	}
	return "$'" + escaped.String() + "'"
}
