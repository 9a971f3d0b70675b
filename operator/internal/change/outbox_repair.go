package change

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// The consequences of these three actions are worded to fit a topic's messages too.

var correctOutboxAction = Action{
	Question: "Correct this message?",
	Consequence: "A corrected message keeps its place in the outbox, its UUID, its event ID and its metadata. " +
		"If an instance is sending it right now, the original may be delivered instead.",
	Button: "Save correction",

	successText: "The message was corrected. The outbox shows the old error until its next attempt, " +
		"when it will send the message in its original place.",
	auditPhrase: "corrected the message in the outbox",
	ArgsHelp:    outboxMessageArgs,

	kind:    kindOutbox,
	prepare: prepareRepair,
	apply:   applyRepair,
}

var setAsideAction = Action{
	Question: "Set this message aside?",
	Consequence: "Later messages will overtake a message that's set aside, even those about the same order or account. " +
		"It stays in the database until you resend or discard it. " +
		"If the broker refuses the whole topic, the topic's next message will block the outbox again. " +
		"If an instance is sending it right now, it may still be delivered.",
	Button: "Set aside",

	successText: "The message was set aside, and won't be sent until you resend it.",
	auditPhrase: "set the message aside",
	ArgsHelp:    outboxMessageArgs,

	kind:    kindOutbox,
	prepare: prepareRepair,
	apply:   applyRepair,
}

var resendAction = Action{
	Question: "Resend this message?",
	Consequence: "A resent message joins the end of the outbox with its original UUID, event ID and metadata, " +
		"so it arrives after the messages that overtook it. If a consumer has parked one of those, " +
		"the resent message may wait behind it until you run it first. " +
		"If the broker still refuses it, it blocks the outbox again.",
	Button: "Resend",

	successText: "The message is back in the outbox.",
	auditPhrase: "put the message back in the outbox",
	ArgsHelp:    "the name of a table of set-aside messages, followed by either a message number or --topic TOPIC",

	kind:    kindOutbox,
	prepare: prepareRepair,
	apply:   applyRepair,
}

func prepareRepair(ctx context.Context, store backend.Reader, c *Change) error {
	if err := checkRepairSource(c.ActionName, c.Owner, c.ID); err != nil {
		return err
	}

	payloadBytes := report.NoPayload
	if c.IsCorrection() {
		// There's no limit, since the correction may be what makes the payload small enough.
		payloadBytes = math.MaxInt
	}
	if err := prepareOutboxMessage(ctx, store, c, payloadBytes); err != nil {
		return err
	}

	msg := c.OutboxMessage
	if msg.Topic == "" && c.ActionName != SetAsideName {
		return fmt.Errorf("%w: this message is corrupt, so it has no UUID or event ID to keep; "+
			"fix its row in %s, or discard it", ErrRefused, msg.Outbox)
	}

	if c.IsCorrection() {
		c.Correction = &Correction{
			Before:   msg.Payload,
			after:    msg.Payload,
			OldTopic: msg.Topic,
			Topic:    msg.Topic,
			Args:     []string{c.ActionName, c.Owner, c.ID, FilePlaceholder},
		}
		c.Consequence += " A payload that you replace isn't kept, so to keep a copy, first run: " +
			msg.CopyCommand() + " > original.json"

		// The diff shows the payload.
		msg.Payload, msg.Metadata = nil, nil
	}
	return nil
}

// checkRepairSource refuses an action on the wrong table. args are the rest of the command line.
func checkRepairSource(actionName, name string, args ...string) error {
	isAside := outboxes.IsAside(name)
	switch {
	case actionName == ResendName && !isAside:
		return fmt.Errorf("%w: only messages that were set aside can be resent, from %s; "+
			"to change a message that's still in the outbox, use %s",
			ErrRefused, display.Line(name)+migrations.AsideSuffix, CorrectOutboxName)
	case actionName != ResendName && isAside:
		return fmt.Errorf("%w: %s has the messages that are already set aside; to send them, corrected or not, use: %s",
			ErrRefused, display.Line(name), cmdline.FormatWithFlags([]string{ResendName, name}, args...))
	default:
		return nil
	}
}

func applyRepair(ctx context.Context, _ Store, c *Change) (bool, error) {
	msg := c.OutboxMessage

	repair := outboxes.Repair{Moves: c.ActionName != CorrectOutboxName}
	if fix := c.Correction; fix != nil {
		if fix.Topic != fix.OldTopic {
			repair.Topic = fix.Topic
		}
		if !bytes.Equal(fix.after, fix.Before) {
			repair.Payload = fix.after
		}
	}

	recorder := outboxRecorder(ctx, c.outboxDB, msg.Outbox, repair)
	changed, err := c.outboxDB.Outboxes.Repair(ctx, msg.Table, msg.Message, repair, recorder)
	return changed, asRefusal(err)
}

// outboxRecorder records what a repair does to each message.
func outboxRecorder(ctx context.Context, db stores.Database, name string, repair outboxes.Repair) outboxes.Recorder {
	var edits strings.Builder
	if repair.Topic != "" {
		edits.WriteString(", changed to topic " + repair.Topic)
	}
	if len(repair.Payload) > 0 {
		edits.WriteString(", with a corrected payload")
	}

	return outboxes.Recorder{
		Table:  db.Audit,
		Author: audit.AuthorFromContext(ctx),
		Describe: func(msg outboxes.Message) audit.Subject {
			subject := outboxSubject(withTable(name, msg))
			subject.Position += edits.String()
			return subject
		},
	}
}

func asRefusal(err error) error {
	if errors.Is(err, outboxes.ErrCannotRepair) {
		return fmt.Errorf("%w: %w", ErrRefused, err)
	}
	return err
}
