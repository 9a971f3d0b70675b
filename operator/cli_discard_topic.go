package operator

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const discardTopicConsequence = "These messages will be deleted so that the ones behind them can go out. " +
	"Messages that are published from now on aren't affected. " +
	"A message that an instance is sending right now may still be delivered. This can't be undone."

var errMisplacedTopic = fmt.Errorf("%w; --topic and --save can only be used like this: "+
	"idempotency discard-outbox OUTBOX --topic TOPIC [--save FILE]", errRefused)

// topicDiscard is one use of discard-outbox --topic. It isn't one of the [actions], because it can
// take minutes, and because no token could carry its selection from one request to the next.
type topicDiscard struct {
	store  Store
	outbox string
	topic  string

	// savePath is empty if the messages aren't saved.
	savePath string

	// These are set by [topicDiscard.selectMessages].
	db        stores.Database
	selection *outboxes.Selection
}

// runDiscardTopic counts and optionally saves a topic's messages, and then deletes exactly those.
func (c *cli) runDiscardTopic(ctx context.Context, outboxName string) error {
	d := &topicDiscard{store: c.store, outbox: outboxName, topic: c.flags.topic, savePath: c.flags.savePath}

	var err error
	switch {
	case c.flags.savePath == "":
		err = d.selectMessages(ctx, func(outboxes.Message) error { return nil })
	case c.flags.noPayloads:
		err = fmt.Errorf("%w; --save writes whole messages, so it can't be combined with --no-payloads", errRefused)
	default:
		err = d.selectAndSave(ctx)
	}
	if err != nil {
		return err
	}

	if !c.confirmDiscardTopic(ctx, d) {
		return errNotConfirmed
	}
	return c.executeDiscardTopic(ctx, d)
}

// selectMessages passes each of the topic's messages to visit, and fails if there are none.
func (d *topicDiscard) selectMessages(ctx context.Context, visit func(outboxes.Message) error) error {
	// Once the outbox is found, it doesn't matter if another shard is down.
	databases, shardsErr := databasesOf(ctx, d.store, allShards)

	for _, db := range databases {
		table, isInShard := strings.CutPrefix(d.outbox, shardPrefix(db))
		if !isInShard {
			continue
		}

		selection, err := db.Outboxes.SelectTopic(ctx, table, d.topic, visit)
		if err != nil {
			return fmt.Errorf("%w: %w", errRefused, err)
		}
		if selection == nil {
			continue
		}
		if selection.Waiting+selection.Delayed == 0 {
			return fmt.Errorf("%w: the outbox has no messages for the topic %q, which has to match exactly",
				errRefused, d.topic)
		}

		d.db = db
		d.selection = selection
		return nil
	}

	if outboxName, isDelayed := outboxOfDelayedTable(ctx, d.store, d.outbox); isDelayed {
		return fmt.Errorf("%w: %q is an outbox's table of delayed messages; "+
			"to discard the topic's delayed messages along with those in the outbox, run: %s",
			errRefused, d.outbox, discardTopicCommand(outboxName, d.topic, d.savePath))
	}
	if shardsErr != nil {
		return shardsErr
	}
	return fmt.Errorf(`%w: there is no outbox named %q; run "idempotency status" to list the outboxes`,
		errRefused, d.outbox)
}

// selectAndSave writes the selected messages to a new file, and leaves no file if it fails. It never
// overwrites one, which after an interrupted discard may hold the only copy of some messages.
func (d *topicDiscard) selectAndSave(ctx context.Context) error {
	file, err := os.OpenFile(d.savePath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return fmt.Errorf("%w: %w; --save needs the path of a file that doesn't exist yet", errRefused, err)
	}
	if err != nil {
		return fmt.Errorf("%w: %w; --save needs a path in an existing folder that you can write to", errRefused, err)
	}

	buffer := bufio.NewWriter(file)
	array := jsonArrayWriter{out: buffer}
	err = d.selectMessages(ctx, func(msg outboxes.Message) error {
		return saveError(array.write(entryJSON{Kind: "outbox", Outbox: d.withTable(withDelay(msg))}))
	})
	if err != nil {
		return errors.Join(err, file.Close(), os.Remove(d.savePath))
	}

	// Once a write has failed, the later steps only repeat its error.
	if err := cmp.Or(array.close(), buffer.Flush(), file.Sync(), file.Close()); err != nil {
		return errors.Join(fmt.Errorf("%w: %w", errRefused, saveError(err)), os.Remove(d.savePath))
	}
	return nil
}

func saveError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the messages couldn't be saved: %w", err)
}

// discardTopicCommand returns the command line for a [topicDiscard]. savePath may be empty.
func discardTopicCommand(outboxName, topic, savePath string) string {
	flags := []string{"--topic", topic}
	if savePath != "" {
		flags = append(flags, "--save", savePath)
	}
	return cmdline.FormatWithFlags([]string{discardOutboxName, outboxName}, flags...)
}

// withDelay puts a delayed message's due time back into its metadata, where the outbox removed it.
// Otherwise, the saved message would go out at once if someone published it again.
func withDelay(msg outboxes.Message) outboxes.Message {
	// If the outbox kept the delay, DelayOnError may need its original duration.
	if msg.DueAt.IsZero() || msg.Metadata.Get(delay.DelayedUntilKey) != "" {
		return msg
	}

	// The outbox stored the end of the second that the metadata named, and will do so again.
	until := msg.DueAt.UTC().Truncate(time.Second).Add(-time.Second)

	delayed := message.NewMessage(msg.UUID, nil)
	maps.Copy(delayed.Metadata, msg.Metadata)
	delay.Message(delayed, delay.Until(until))

	msg.Metadata = delayed.Metadata
	return msg
}

// withTable adds the name of the table that a message's number refers to.
func (d *topicDiscard) withTable(msg outboxes.Message) *outboxMessage {
	name := d.outbox
	if !msg.DueAt.IsZero() {
		name += migrations.DelayedSuffix
	}
	return &outboxMessage{Outbox: name, Message: msg}
}

// confirmDiscardTopic shows what would be deleted, and asks for confirmation unless --yes is set.
func (c *cli) confirmDiscardTopic(ctx context.Context, d *topicDiscard) bool {
	fmt.Fprintf(c.out, "Messages for the topic %q in %s:\n", d.topic, display.Line(d.outbox))
	c.printField("waiting", display.Plural(d.selection.Waiting, "message"))
	if d.selection.HasDelayedTable {
		c.printField("delayed", display.Plural(d.selection.Delayed, "message"))
	} else {
		c.printField("delayed", "none found (the delayed table doesn't exist, or this database user can't see it)")
	}
	if c.flags.savePath != "" {
		c.printLineField("saved", c.flags.savePath)
	}

	if c.flags.yes {
		return true
	}

	fmt.Fprintf(c.out, "Discard these messages?\n%s\n", discardTopicConsequence)
	if c.flags.savePath == "" {
		fmt.Fprintln(c.out, "To keep a copy, answer no and add --save FILE.")
	}
	return c.askForYes(ctx)
}

func (c *cli) executeDiscardTopic(ctx context.Context, d *topicDiscard) error {
	userName := osUserName()
	selection := d.selection

	err := selection.Discard(ctx, outboxes.Recorder{
		Table:    d.db.Audit,
		Author:   audit.AuthorFromContext(withAuthor(ctx, c.store, userName, discardOutboxName)),
		Describe: func(msg outboxes.Message) audit.Subject { return d.withTable(msg).auditSubject() },
	})

	req := changeRequest{ActionName: discardOutboxName, Owner: d.outbox}
	logChange(ctx, c.store, userName, req, err, "topic", d.topic, "messages", selection.Discarded)
	fmt.Fprintf(c.out, "Discarded %s.\n", display.Plural(selection.Discarded, "message"))

	if err != nil && c.flags.savePath != "" {
		return fmt.Errorf("%w; to finish, keep the saved file and run the command again with a different file name",
			err)
	}
	if err != nil {
		return fmt.Errorf("%w; to finish, run the command again", err)
	}

	if gone := selection.Waiting + selection.Delayed - selection.Discarded; gone > 0 {
		fmt.Fprintf(c.out, "Skipped %s that had already been published or removed.\n", display.Plural(gone, "message"))
	}
	if selection.Newer > 0 {
		fmt.Fprintf(c.out, "Kept %s that arrived after the command started. "+
			"To discard everything, stop publishing to the topic and run the command again.\n",
			display.Plural(selection.Newer, "message"))
	}
	return nil
}
