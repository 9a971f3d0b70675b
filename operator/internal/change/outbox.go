package change

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

var discardOutboxAction = Action{
	Question: "Discard this message?",

	// prepareDiscardOutbox completes the last sentence.
	Consequence: "The message will be deleted so that the ones behind it can go out. " +
		MayBeDelivered + "If an instance is sending it right now, it may still be delivered. " +
		"This can't be undone",
	Button:        "Discard message",
	IsDestructive: true,

	successText: "The message was discarded.",
	auditPhrase: "discarded the message from the outbox",
	ArgsHelp:    outboxMessageArgs,

	kind:    kindOutbox,
	prepare: prepareDiscardOutbox,
	apply:   applyDiscardOutbox,
}

func prepareDiscardOutbox(ctx context.Context, store backend.Reader, c *Change) error {
	if err := prepareOutboxMessage(ctx, store, c, report.NoPayload); err != nil {
		return err
	}

	if c.OutboxMessage.IsAside() {
		c.Consequence = "The message will be deleted without being sent again. " + MayBeDelivered + "This can't be undone"
	}
	c.Consequence += ", so to keep a copy, first run: " + c.OutboxMessage.CopyCommand()
	return nil
}

func prepareOutboxMessage(ctx context.Context, store backend.Reader, c *Change, payloadBytes int) error {
	// An empty number would select the first message, which may no longer be the one that the user
	// saw.
	if c.ID == "" {
		return ErrNothingToChange
	}

	msg, err := report.FindOutboxMessage(ctx, store, c.Owner, c.ID, payloadBytes)
	if err != nil {
		return err
	}
	if msg == nil {
		return missingMessageError(ctx, store, c.Owner)
	}

	// Once the message's shard is found, it doesn't matter if another one is down. It's looked up
	// now, so that waiting for such a shard doesn't use up the time for the discard.
	databases, err := databasesOf(ctx, c.store, backend.AllShards)
	i := slices.IndexFunc(databases, func(db stores.Database) bool { return db.Shard == msg.DB.Shard })
	if i < 0 {
		return cmp.Or(err, ErrNothingToChange)
	}

	c.OutboxMessage = msg
	c.outboxDB = databases[i]
	c.Caution = msg.HungCaution()
	return nil
}

func missingMessageError(ctx context.Context, store backend.Reader, name string) error {
	outboxName, isDelayed := report.OutboxOfDelayedTable(ctx, store, name)
	if !isDelayed {
		return ErrNothingToChange
	}
	return fmt.Errorf("%w: %q is a table of delayed messages, which can only be discarded by topic; "+
		"to discard all of a topic's messages, run: %s",
		ErrRefused, name, report.DiscardTopicCommand(outboxName, "TOPIC", report.SuggestedSavePath))
}

func applyDiscardOutbox(ctx context.Context, _ Store, c *Change) (bool, error) {
	msg := c.OutboxMessage

	existed, err := c.outboxDB.Outboxes.Discard(ctx, msg.Table, msg.Number, msg.Stamp)
	if err != nil || !existed {
		return false, err
	}

	saveAuditRecordIn(ctx, c.outboxDB, outboxSubject(msg))
	return true, nil
}

func outboxSubject(m *report.OutboxMessage) audit.Subject {
	return audit.Subject{
		EventID:     m.ID(),
		OrderingKey: m.OrderingKey,
		Position:    report.OutboxPosition(m.Outbox, m.Number) + "for topic " + m.Topic,
	}
}
