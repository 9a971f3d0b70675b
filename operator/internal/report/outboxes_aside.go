package report

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// IsAside reports whether an operator has set the message aside.
func (m OutboxMessage) IsAside() bool {
	return outboxes.IsAside(m.Outbox)
}

// Cause returns the error without the UUID and topic that precede it, so that a list has room for
// the broker's own words.
func (m OutboxMessage) Cause() string {
	return strings.TrimPrefix(m.Error, outboxes.ErrorPrefix(m.UUID, m.Topic))
}

// mentions reports whether a search for text should find a set-aside message.
func (m OutboxMessage) mentions(text string) bool {
	containsText := func(field string) bool { return strings.Contains(field, text) }
	return text != "" && slices.ContainsFunc([]string{m.EventID, m.UUID, m.Topic, m.Error}, containsText)
}

// readSetAside returns the messages that are set aside from the given outboxes.
func (r *sectionReader) readSetAside(ctx context.Context, boxes []Outbox) []OutboxMessage {
	var all []OutboxMessage
	for _, box := range Filter(boxes, Outbox.hasSetAside) {
		msgs := readSection(ctx, r, "set-aside messages", func(ctx context.Context) ([]outboxes.Message, error) {
			return box.db.Outboxes.ListAside(ctx, box.table)
		})

		for _, msg := range msgs {
			aside := OutboxMessage{Outbox: box.Name + migrations.AsideSuffix, Message: msg}
			aside.setError(r.store.Privacy, msg.Error)
			all = append(all, aside)
		}
	}
	return all
}

// SetAsideHint returns a text if a message that's missing from an outbox has been set aside.
func SetAsideHint(ctx context.Context, store backend.Reader, name, numberText string) string {
	// The result only improves a refusal, so errors don't matter.
	msg, _ := FindOutboxMessage(ctx, store, name+migrations.AsideSuffix, numberText, NoPayload)
	if msg == nil || numberText == "" {
		return ""
	}
	return fmt.Sprintf("message %d has been set aside, and is now in %s", msg.Number, display.Line(msg.Outbox))
}

func unreadableAsideAdvice(table string) Advice {
	return Advice{
		Lead: "The set-aside messages in " + display.Line(table) + " can't be read, so they're missing from this list.",
		More: "Check that the table exists and isn't locked, and grant this database user SELECT on it.",
	}
}

func visiblePublisherError(privacy backend.Privacy, text string) string {
	if privacy.HidesPayloads {
		return errorKind(text, "publisher error")
	}
	return text
}

func (o Outbox) hasSetAside() bool {
	return o.SetAside > 0
}

// ShownSetAside returns the set-aside messages on the current page.
func (l *Lists) ShownSetAside() []OutboxMessage {
	return onPage(l.SetAside, l.page)
}

// SetAsideAdvice says what to do about the set-aside messages on the current page, or returns nil if
// there are none.
func (l *Lists) SetAsideAdvice() *outboxAdvice {
	shown := l.ShownSetAside()
	if len(shown) == 0 {
		return nil
	}
	first := shown[0]

	commands := []string{cmdline.Format("resend", first.Outbox, strconv.FormatInt(first.Number, 10))}
	if first.Topic != "" {
		topic := cmdline.Flag("--topic", first.Topic)
		commands = append(commands, cmdline.FormatWithFlags([]string{"resend", first.Outbox}, topic...))
	}
	return &outboxAdvice{
		Problem:  "Someone has set " + display.Plural(len(l.SetAside), "message") + " aside.",
		Fix:      setAsideFix,
		Commands: commands,
	}
}
