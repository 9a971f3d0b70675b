package change

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
)

// TopicChange applies an outbox's action to all of a topic's messages. It isn't a [Change], because
// it can take minutes, and because no token could carry its selection from one request to the next.
type TopicChange struct {
	ActionName string
	Outbox     string
	Topic      string

	// Correction has no payload. It's nil if the messages stay as they are.
	Correction *Correction

	// SavePath is empty if the messages aren't saved.
	SavePath string

	// The other fields are set by [TopicChange.Prepare]. These three repeat those of selection,
	// which has to stay hidden because it can change the messages.
	Waiting, Delayed int64
	HasDelayedTable  bool

	writer    Writer
	db        stores.Database
	selection *outboxes.Selection
}

// Prepare selects the topic's messages, and fails if there are none. For a discard, it passes each
// one to visit.
func (d *TopicChange) Prepare(ctx context.Context, w Writer, visit func(*report.OutboxMessage) error) error {
	if d.ActionName != DiscardOutboxName {
		if err := checkRepairSource(d.ActionName, d.Outbox, cmdline.Flag("--topic", d.Topic)...); err != nil {
			return err
		}
	}

	// Once the outbox is found, it doesn't matter if another shard is down.
	databases, shardsErr := databasesOf(ctx, w.store, backend.AllShards)

	for _, db := range databases {
		table, isInShard := strings.CutPrefix(d.Outbox, report.ShardPrefix(db.Shard))
		if !isInShard {
			continue
		}

		selection, err := d.selectIn(ctx, db, table, visit)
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

		if err := d.checkCorrection(ctx, db, table); err != nil {
			return err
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

// checkCorrection validates the correction as if for one message that has each of the entries to
// remove that any of the topic's messages has.
func (d *TopicChange) checkCorrection(ctx context.Context, db stores.Database, table string) error {
	fix := d.Correction
	if fix == nil {
		return nil
	}

	missing := maps.Clone(fix.Metadata)
	maps.DeleteFunc(missing, func(_ string, value *string) bool { return value != nil })
	fix.OldMetadata = make(message.Metadata)

	errFoundAll := errors.New("found all the entries")
	search := func(msg outboxes.Message) error {
		for name := range missing {
			if _, ok := msg.Metadata[name]; ok && msg.DueAt.IsZero() {
				fix.OldMetadata[name] = ""
				delete(missing, name)
			}
		}
		if len(missing) == 0 {
			return errFoundAll
		}
		return nil
	}

	if len(missing) > 0 {
		if _, err := db.Outboxes.SelectTopic(ctx, table, d.Topic, search); err != nil && !errors.Is(err, errFoundAll) {
			return fmt.Errorf("%w: %w", ErrRefused, err)
		}
	}
	return fix.Validate(MaxCorrectionBytes)
}

func (d *TopicChange) selectIn(
	ctx context.Context, db stores.Database, table string, visit func(*report.OutboxMessage) error,
) (*outboxes.Selection, error) {
	if d.ActionName != DiscardOutboxName {
		return db.Outboxes.SelectForRepair(ctx, table, d.Topic)
	}
	return db.Outboxes.SelectTopic(ctx, table, d.Topic, func(msg outboxes.Message) error {
		return visit(withTable(d.Outbox, msg))
	})
}

// Execute changes the messages that were selected, and logs the outcome. changed is valid even
// after an error, and newer counts the topic's messages that arrived too late to be selected.
func (d *TopicChange) Execute(ctx context.Context, user string) (changed, newer int64, err error) {
	ctx = withAuthor(ctx, d.writer.store, user, d.ActionName)
	repair := outboxes.Repair{Moves: d.ActionName != CorrectOutboxName}
	if d.Correction != nil {
		repair = d.Correction.addTo(repair)
	}
	recorder := outboxRecorder(ctx, d.db, d.Outbox, repair)

	if d.ActionName == DiscardOutboxName {
		err = d.selection.Discard(ctx, recorder)
	} else {
		err = d.selection.Repair(ctx, repair, recorder)
	}

	req := Request{ActionName: d.ActionName, Owner: d.Outbox}
	d.writer.Log(ctx, user, req, err, "topic", d.Topic, "messages", d.selection.Changed)
	return d.selection.Changed, d.selection.Newer, err
}

// withTable adds the name of the table that a message's number refers to.
func withTable(name string, msg outboxes.Message) *report.OutboxMessage {
	if !msg.DueAt.IsZero() {
		name += migrations.DelayedSuffix
	}
	return &report.OutboxMessage{Outbox: name, Message: msg}
}
