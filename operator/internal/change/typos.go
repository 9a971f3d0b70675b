package change

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// WhitespaceWarnings points out stray whitespace in the IDs of a request.
func (r Request) WhitespaceWarnings() []string {
	return WhitespaceWarnings(Actions[r.ActionName].IDLabels(), []string{r.Owner, r.ID})
}

// WhitespaceWarnings returns a warning for each ID among a command's arguments that has stray
// whitespace. labels names those IDs. A real ID can contain any of these characters, so trimming the
// ID could change the wrong event.
func WhitespaceWarnings(labels, args []string) []string {
	var warnings []string
	for i, label := range labels {
		if i >= len(args) || !hasStrayWhitespace(args[i]) {
			continue
		}

		warnings = append(warnings, fmt.Sprintf(
			"Caution: the %s %q contains whitespace or an invisible character. "+
				"Check that this is intentional, since such characters often come from pasting or from a file "+
				"with CRLF line endings.",
			label, display.Truncate(args[i], display.MaxLine)))
	}
	return warnings
}

// hasStrayWhitespace allows plain spaces inside an ID, because the event ID of every CloudEvent has
// one.
func hasStrayWhitespace(id string) bool {
	return strings.Trim(id, " ") != id || strings.ContainsFunc(id, display.IsInvisible)
}

// warnIfUnknownHandler sets a caution if the database has no trace of a handler with the change's
// subscriber ID. It never refuses the change, because a typo looks the same as a new handler, or
// one whose first event hangs.
func (c *Change) warnIfUnknownHandler(ctx context.Context, store backend.Reader) {
	// If a shard is down, the other shards' statistics are returned along with the error.
	stats, err := store.Stats(ctx)
	similar := report.SimilarSubscribers(ctx, store, stats, c.Owner)
	if slices.Contains(similar, c.Owner) {
		return
	}

	c.MayBeMistyped = true
	if err != nil {
		c.Caution = "This subscriber ID couldn't be checked against the database, " +
			"so make sure that it's spelled correctly."
	} else {
		c.Caution = "Caution: no events have been processed under this subscriber ID, " +
			"so it's either new or mistyped. Check the spelling, including the prefix."
	}
	if len(similar) > 0 {
		c.Caution += " " + report.SimilarIDsHint(similar)
	}
}
