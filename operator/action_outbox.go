package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

var discardOutboxAction = action{
	Question: "Discard this message?",

	// prepareDiscardOutbox completes the last sentence.
	Consequence: "The message will be deleted so that the ones behind it can go out. " +
		"If an instance is sending it right now, it may still be delivered. " +
		"This can't be undone",
	Button:        "Discard message",
	IsDestructive: true,

	successText: "The message was discarded.",
	auditPhrase: "discarded the message from the outbox",
	argsHelp:    "an outbox name, followed by either a message number or --topic TOPIC",

	kind:    kindOutbox,
	prepare: prepareDiscardOutbox,
	apply:   applyDiscardOutbox,
}

func prepareDiscardOutbox(ctx context.Context, store Store, c *change) error {
	// An empty number would select the first message, which may no longer be the one that the user
	// saw.
	if c.ID == "" {
		return errNothingToChange
	}

	msg, err := findOutboxMessage(ctx, store, c.Owner, c.ID, noPayload)
	if err != nil {
		return err
	}
	if msg == nil {
		return missingMessageError(ctx, store, c.Owner)
	}

	c.OutboxMessage = msg
	c.Consequence += ", so to keep a copy, first run: " + msg.CopyCommand()
	return nil
}

func missingMessageError(ctx context.Context, store Store, name string) error {
	outboxName, isDelayed := outboxOfDelayedTable(ctx, store, name)
	if !isDelayed {
		return errNothingToChange
	}
	return fmt.Errorf("%w: %q is a table of delayed messages, which can only be discarded by topic; "+
		"to discard all of a topic's messages, run: %s",
		errRefused, name, discardTopicCommand(outboxName, "TOPIC", suggestedSavePath))
}

func applyDiscardOutbox(ctx context.Context, _ Store, c *change) (bool, error) {
	msg := c.OutboxMessage

	existed, err := msg.db.Outboxes.Discard(ctx, msg.table, msg.Number, msg.Stamp)
	if err != nil || !existed {
		return false, err
	}

	saveAuditRecordIn(ctx, msg.db, msg.auditSubject())
	return true, nil
}

func (m outboxMessage) auditSubject() audit.Subject {
	return audit.Subject{
		EventID:  m.ID(),
		Position: fmt.Sprintf("%s, number %d, for topic %s", m.Outbox, m.Number, m.Topic),
	}
}
