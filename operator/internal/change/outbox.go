package change

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

var discardOutboxAction = Action{
	Question: "Discard this message?",

	// prepareDiscardOutbox completes the last sentence.
	Consequence: "The message will be deleted so that the ones behind it can go out. " +
		"If an instance is sending it right now, it may still be delivered. " +
		"This can't be undone",
	Button:        "Discard message",
	IsDestructive: true,

	successText: "The message was discarded.",
	auditPhrase: "discarded the message from the outbox",
	ArgsHelp:    "an outbox name, followed by either a message number or --topic TOPIC",

	kind:    kindOutbox,
	prepare: prepareDiscardOutbox,
	apply:   applyDiscardOutbox,
}

func prepareDiscardOutbox(ctx context.Context, store backend.Reader, c *Change) error {
	// An empty number would select the first message, which may no longer be the one that the user
	// saw.
	if c.ID == "" {
		return ErrNothingToChange
	}

	msg, err := report.FindOutboxMessage(ctx, store, c.Owner, c.ID, report.NoPayload)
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
	c.Consequence += ", so to keep a copy, first run: " + msg.CopyCommand()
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
		EventID:  m.ID(),
		Position: fmt.Sprintf("%s, number %d, for topic %s", m.Outbox, m.Number, m.Topic),
	}
}

// TopicDiscard is one use of discard-outbox --topic. It isn't one of the [Actions], because it can
// take minutes, and because no token could carry its selection from one request to the next.
type TopicDiscard struct {
	Outbox string
	Topic  string

	// SavePath is empty if the messages aren't saved.
	SavePath string

	// The other fields are set by [TopicDiscard.Prepare]. These three repeat those of selection,
	// which has to stay hidden because it can discard the messages.
	Waiting, Delayed int64
	HasDelayedTable  bool

	writer    Writer
	db        stores.Database
	selection *outboxes.Selection
}

// Prepare passes each of the topic's messages to visit, and fails if there are none.
func (d *TopicDiscard) Prepare(ctx context.Context, w Writer, visit func(*report.OutboxMessage) error) error {
	// Once the outbox is found, it doesn't matter if another shard is down.
	databases, shardsErr := databasesOf(ctx, w.store, backend.AllShards)

	for _, db := range databases {
		table, isInShard := strings.CutPrefix(d.Outbox, report.ShardPrefix(db.Shard))
		if !isInShard {
			continue
		}

		selection, err := db.Outboxes.SelectTopic(ctx, table, d.Topic, func(msg outboxes.Message) error {
			return visit(d.withTable(msg))
		})
		if err != nil {
			return fmt.Errorf("%w: %w", ErrRefused, err)
		}
		if selection == nil {
			continue
		}
		if selection.Waiting+selection.Delayed == 0 {
			return fmt.Errorf("%w: the outbox has no messages for the topic %q, which has to match exactly",
				ErrRefused, d.Topic)
		}

		d.Waiting = selection.Waiting
		d.Delayed = selection.Delayed
		d.HasDelayedTable = selection.HasDelayedTable
		d.writer = w
		d.db = db
		d.selection = selection
		return nil
	}

	if outboxName, isDelayed := report.OutboxOfDelayedTable(ctx, backend.NewReader(w.store), d.Outbox); isDelayed {
		return fmt.Errorf("%w: %q is an outbox's table of delayed messages; "+
			"to discard the topic's delayed messages along with those in the outbox, run: %s",
			ErrRefused, d.Outbox, report.DiscardTopicCommand(outboxName, d.Topic, d.SavePath))
	}
	if shardsErr != nil {
		return shardsErr
	}
	return fmt.Errorf(`%w: there is no outbox named %q; run "idempotency status" to list the outboxes`,
		ErrRefused, d.Outbox)
}

// Execute deletes the messages that were selected, and logs the outcome. discarded is valid even
// after an error, and newer counts the topic's messages that arrived too late to be selected.
func (d *TopicDiscard) Execute(ctx context.Context, user string) (discarded, newer int64, err error) {
	err = d.selection.Discard(ctx, outboxes.Recorder{
		Table:    d.db.Audit,
		Author:   audit.AuthorFromContext(withAuthor(ctx, d.writer.store, user, DiscardOutboxName)),
		Describe: func(msg outboxes.Message) audit.Subject { return outboxSubject(d.withTable(msg)) },
	})

	req := Request{ActionName: DiscardOutboxName, Owner: d.Outbox}
	d.writer.Log(ctx, user, req, err, "topic", d.Topic, "messages", d.selection.Discarded)
	return d.selection.Discarded, d.selection.Newer, err
}

// withTable adds the name of the table that a message's number refers to.
func (d *TopicDiscard) withTable(msg outboxes.Message) *report.OutboxMessage {
	name := d.Outbox
	if !msg.DueAt.IsZero() {
		name += migrations.DelayedSuffix
	}
	return &report.OutboxMessage{Outbox: name, Message: msg}
}
