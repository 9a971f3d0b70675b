package cli

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// topicVerbs has the words for asking about and reporting each repair.
var topicVerbs = map[string]struct{ question, result string }{
	change.CorrectOutboxName: {"Correct these messages?", "Corrected"},
	change.SetAsideName:      {"Set these messages aside?", "Set aside"},
	change.ResendName:        {"Resend these messages?", "Resent"},
}

// RepairTopic counts a topic's messages, and then corrects, sets aside or resends exactly those.
func (c *cli) RepairTopic(ctx context.Context) error {
	d := &change.TopicChange{
		ActionName: c.line.Name(),
		Outbox:     c.line.Arg(0),
		Topic:      c.line.Topic,
	}
	if c.editsByFlag() {
		d.Correction = &change.Correction{OldTopic: d.Topic, Topic: d.Topic}
		c.applyFlags(d.Correction)
	} else if d.ActionName == change.CorrectOutboxName {
		return fmt.Errorf("%w: --topic needs another flag that says what to change: "+
			"--to, --set-metadata or --remove-metadata", change.ErrRefused)
	}

	if err := d.Prepare(ctx, c.writer, nil); err != nil {
		return err
	}
	verbs := topicVerbs[d.ActionName]

	fmt.Fprintf(c.out, "Messages for the topic %q in %s:\n", d.Topic, display.Line(d.Outbox))
	c.printField("waiting", display.Plural(d.Waiting, "message"))
	if d.HasDelayedTable {
		c.printField("delayed", "not included until they're due")
	}
	if d.Correction != nil {
		c.printTopicCorrection(d)
	}

	if !c.line.Yes {
		fmt.Fprintf(c.out, "%s\n%s\n", verbs.question, change.Actions[d.ActionName].Consequence)
		if !c.askForYes(ctx) {
			return errNotConfirmed
		}
	}

	changed, newer, err := d.Execute(ctx, cmdline.UserName())
	fmt.Fprintf(c.out, "%s %s.\n", verbs.result, display.Plural(changed, "message"))
	if err != nil {
		return fmt.Errorf("%w; to finish, run the command again", err)
	}

	c.printLeftovers(d, changed, newer, "To include newer messages, run the command again.")
	return nil
}

func (c *cli) printTopicCorrection(d *change.TopicChange) {
	fix := d.Correction
	if fix.Topic != fix.OldTopic {
		c.printLineField("new topic", fix.Topic)
	}
	for _, name := range slices.Sorted(maps.Keys(fix.Metadata)) {
		switch value := fix.Metadata[name]; {
		case value == nil:
			c.printLineField("remove", name)
		case c.line.NoPayloads:
			c.printLineField("set", name)
		default:
			c.printLineField("set", name+"="+*value)
		}
	}
	if len(fix.Metadata) == 0 {
		return
	}

	fmt.Fprintln(c.out, fix.Warning(), "The metadata that you replace isn't kept.")
	if d.ActionName == change.CorrectOutboxName {
		fmt.Fprintln(c.out, "To keep these messages in order with each other while their key changes, "+
			"set the topic aside, and correct it with resend instead.")
	}
}

// printLeftovers accounts for the topic's messages that a command hasn't changed.
func (p printer) printLeftovers(d *change.TopicChange, changed, newer int64, newerAdvice string) {
	if gone := d.Waiting + d.Delayed - changed; gone > 0 {
		fmt.Fprintf(p.out, "Skipped %s that had already been published or removed.\n", display.Plural(gone, "message"))
	}
	if newer > 0 {
		fmt.Fprintf(p.out, "Kept %s that arrived after the command started. %s\n",
			display.Plural(newer, "message"), newerAdvice)
	}
}
