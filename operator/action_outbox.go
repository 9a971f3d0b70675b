package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

var discardOutboxAction = action{
	Question: "Discard this message?",
	Consequence: "The message will be deleted so that the ones behind it can go out. " +
		"If an instance is sending it right now, it may still be delivered. " +
		`This can't be undone, so to keep a copy, run "idempotency outbox --json" first.`,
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
		return errNothingToChange
	}

	c.OutboxMessage = msg
	return nil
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
