package report

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// DelayedTable returns the name of the table for the outbox's delayed messages.
func (o Outbox) DelayedTable() string {
	return o.Name + migrations.DelayedSuffix
}

// DelayedCount formats the number of delayed messages. o.Delayed must not be nil.
func (o Outbox) DelayedCount() string {
	count := display.Plural(o.Delayed.Messages, "delayed message")

	switch {
	case o.Delayed.IsUnreadable:
		return "can't be read"
	case o.Delayed.Messages >= outboxes.MaxCounted:
		return "at least " + count
	default:
		return count
	}
}

// NextDue says when the next delayed message is due, by the database's clock. It returns "" if
// there is none.
func (o Outbox) NextDue() string {
	if !o.hasDelayed() {
		return ""
	}

	due := display.ExactTime(o.Delayed.NextDue)
	secondsLeft := o.Delayed.NextDue.Unix() - o.Delayed.CheckedAt.Unix()

	switch {
	case o.HasOverdue:
		return fmt.Sprintf("%s, overdue by %s (row %d)", due, display.Span(-secondsLeft), o.Delayed.NextRow)
	case secondsLeft < 0:
		return fmt.Sprintf("%s, %s ago", due, display.Span(-secondsLeft))
	default:
		return fmt.Sprintf("%s, in %s", due, display.Span(secondsLeft))
	}
}

func (o Outbox) hasDelayed() bool {
	return o.Delayed != nil && o.Delayed.Messages > 0
}

func (o Outbox) hasUnreadableDelayed() bool {
	return o.Delayed != nil && o.Delayed.IsUnreadable
}

// DelayWarnings says what to do about delayed messages that are overdue or can't be read.
func (l *Lists) DelayWarnings() []Advice {
	var warnings []Advice
	if slices.ContainsFunc(l.Outboxes, func(o Outbox) bool { return o.HasOverdue }) {
		warnings = append(warnings, overdueAdvice)
	}
	if slices.ContainsFunc(l.Outboxes, Outbox.hasUnreadableDelayed) {
		warnings = append(warnings, unreadableDelayedAdvice)
	}
	return warnings
}

// OutboxOfDelayedTable returns the outbox whose table of delayed messages has the given name. The
// status command lists such tables too, so they're easily mistaken for outboxes.
func OutboxOfDelayedTable(ctx context.Context, store backend.Reader, name string) (outboxName string, found bool) {
	outboxName, hasSuffix := strings.CutSuffix(name, migrations.DelayedSuffix)
	if !hasSuffix {
		return "", false
	}

	// The result only improves a refusal, so errors don't matter.
	databases, _ := backend.Gather(ctx, store, backend.AllShards, func(_ context.Context, db backend.Database) ([]backend.Database, error) {
		return []backend.Database{db}, nil
	})
	for _, db := range databases {
		table, isInShard := strings.CutPrefix(outboxName, ShardPrefix(db.Shard))
		if !isInShard {
			continue
		}
		if hasTable, _ := db.Outboxes.HasDelayedTable(ctx, table); hasTable {
			return outboxName, true
		}
	}
	return "", false
}

func isOverdue(delayed *idempotency.DelayedStats) bool {
	return delayed != nil && delayed.CheckedAt.Sub(delayed.NextDue) >= outboxStuckAfter
}

// maybeDelayedHint returns the text to add when a lookup finds nothing, so that the user doesn't
// take a delayed message for published or lost. It returns "" if no delayed messages are waiting.
func maybeDelayedHint(boxes []Outbox) string {
	if !slices.ContainsFunc(boxes, Outbox.hasDelayed) {
		return ""
	}
	return " Delayed messages can't be looked up until they're due, so the message you want may be one of them."
}
