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

// MayBeDelivered is part of every confirmation that assumes that a message hasn't been sent. RabbitMQ
// rejects a message that one full queue refuses, and a timeout says nothing at all.
const MayBeDelivered = "Even if the broker reported an error, other queues or consumers may already have the message. "

// metadataWarning is part of the confirmation of a correction to an outgoing message's metadata. Only
// the service and its consumers know which entries their keys come from.
const metadataWarning = "Don't change metadata from which a consumer reads the event ID, " +
	"or it may skip the event or apply it twice. " +
	"If you change the metadata that an ordering key or a Kafka record key comes from, " +
	"a corrected message may arrive out of order with other messages of its old or new key."

// The consequences of these three actions are worded to fit a topic's messages too.

var correctOutboxAction = Action{
	Question: "Correct this message?",
	Consequence: "A corrected message keeps its place in the outbox, its UUID and its event ID. " +
		"If you change content that its ordering key is read from, it may go out before earlier messages or after later ones. " +
		"If the key includes the topic, the new topic's own messages may overtake a redirected one. " +
		MayBeDelivered + "A protected consumer that has processed the original won't apply the correction, " +
		"and may report it as a conflict. " +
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
		MayBeDelivered + "If an instance is sending it right now, it may still be delivered.",
	Button: "Set aside",

	successText: "The message was set aside. Unless an instance was already sending it, " +
		"it won't go out until you resend it.",
	auditPhrase: "set the message aside",
	ArgsHelp:    outboxMessageArgs,

	kind:    kindOutbox,
	prepare: prepareRepair,
	apply:   applyRepair,
}

var resendAction = Action{
	Question: "Resend this message?",
	Consequence: "A resent message joins the end of the outbox with its original UUID and event ID, " +
		"so it arrives after the messages that overtook it. If a consumer has parked one of those, " +
		"the resent message may wait behind it until you run it first. " +
		MayBeDelivered + "Unprotected consumers then process it again, and protected ones ignore any correction " +
		"or report it as a conflict. " +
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
			Before:      msg.Payload,
			after:       msg.Payload,
			OldTopic:    msg.Topic,
			Topic:       msg.Topic,
			OldMetadata: msg.Metadata,
			Args:        []string{c.ActionName, c.Owner, c.ID, FilePlaceholder},
		}
		c.Consequence += " The payload or metadata that you replace isn't kept, so to keep a copy, first run: " +
			msg.CopyCommand() + " > original.json"

		// The diff shows what changes.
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
	if c.Correction != nil {
		repair = c.Correction.addTo(repair)
	}

	recorder := outboxRecorder(ctx, c.outboxDB, msg.Outbox, repair)
	changed, err := c.outboxDB.Outboxes.Repair(ctx, msg.Table, msg.Message, repair, recorder)
	return changed, asRefusal(err)
}

// addTo returns repair with whatever the correction changes.
func (c *Correction) addTo(repair outboxes.Repair) outboxes.Repair {
	repair.Metadata = c.Metadata
	if c.Topic != c.OldTopic {
		repair.Topic = c.Topic
	}
	if !bytes.Equal(c.after, c.Before) {
		repair.Payload = c.after
	}
	return repair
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
	if len(repair.Metadata) > 0 {
		edits.WriteString(", with corrected metadata")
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
