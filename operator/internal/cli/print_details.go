package cli

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// printLookupSubject prints the details of whatever the user looked up, or explains why nothing was
// found.
func (p printer) printLookupSubject(result *report.Result) {
	for _, event := range result.Parked {
		fmt.Fprintln(p.out, event.Advice())
		p.printParkedEvent(&event)
		p.printEscapedField("to settle", strings.Join(event.SettleCommands(), "\n"))
	}
	if result.ParkedGroup != nil {
		p.printParkedGroup(result.ParkedGroup)
	}
	if len(result.FailedGroup) > 0 {
		p.printFailureGroup(result.FailedGroup)
	}
	for _, record := range result.Records {
		p.printClaim(result.Heading(record.Key), record, report.FinalFailureOf(record, result.Changes))
	}
	for _, event := range result.Failed {
		p.printFailure(result.Heading(event.Key), event)
	}
	for _, c := range result.Calls {
		fmt.Fprintln(p.out, c.State())
		p.printCall(c)
		p.printEscapedField("to settle", strings.Join(c.SettleCommands(), "\n"))
	}
	if result.OutboxMessage != nil {
		p.printOutboxMessage(result.OutboxMessage)
		p.printField("caution", result.OutboxMessage.HungCaution())
	}
	if resent := result.Resent; resent != nil {
		fmt.Fprintln(p.out, resent.State())
		if resent.Waiting != nil {
			p.printField("error", resent.Waiting.Error)
		}
	}

	for _, record := range result.Changes {
		fmt.Fprintln(p.out, change.AuditSentence(record))
	}
	if len(result.Unfinished) > 0 {
		fmt.Fprintf(p.out, "%s\n  %s\n", report.UnfinishedText, display.Line(strings.Join(result.Unfinished, ", ")))
	}
	for _, key := range result.OrderingKeys {
		if key != result.Text {
			fmt.Fprintln(p.out, "For the history of its ordering key, run:", cmdline.Format("event", key))
		}
	}
	if text := result.NotFound(); text != "" {
		fmt.Fprintln(p.out, text)
	}
	if text := result.KeyCoverage(); text != "" {
		fmt.Fprintln(p.out, text)
	}
}

// printChange prints what the user needs to see before confirming a change.
func (p printer) printChange(c *change.Change) {
	p.printTarget(&c.Target)
	fmt.Fprintln(p.out, c.Consequence)

	if c.NeedsAnswer {
		fmt.Fprintln(p.out, c.AnswerHint())
		if c.Call.Example != nil {
			fmt.Fprintf(p.out, "  example  %s\n", display.Line(string(c.Call.Example)))
		}
		fmt.Fprintf(p.out, "  yours    %s\n", display.Line(c.Answer))
	}
}

func (p printer) printTarget(t *change.Target) {
	switch {
	case t.Call != nil:
		p.printCall(*t.Call)
	case t.Parking != nil:
		p.printField("parked", display.Plural(t.Parking.Events, "event"))
	case t.OutboxMessage != nil:
		p.printOutboxMessage(t.OutboxMessage)
	case len(t.FailedGroup) > 0:
		p.printFailureGroup(t.FailedGroup)
	case t.ParkedGroup != nil:
		p.printParkedGroup(t.ParkedGroup)
		if t.ParkedGroup.IsConflict() {
			fmt.Fprintln(p.out, report.ParkedConflictAdvice(t.ParkedGroup.Error))
		}
	case t.Parked != nil:
		p.printParkedEvent(t.Parked)
		if t.Parked.IsConflict() {
			fmt.Fprintln(p.out, report.ParkedConflictAdvice(t.Parked.Error))
		}
	}

	if t.KeyQueue != nil {
		p.printField("token", t.KeyQueue.Token)
	}
	if t.Correction != nil {
		for _, line := range t.Correction.Diff() {
			fmt.Fprintln(p.out, " ", line.Sign, line.Text)
		}
	}
}

func (p printer) printParkedEvent(event *report.ParkedEvent) {
	p.printField("event", report.EventName(event.EventID))
	p.printField("parked", fmt.Sprintf("%s, for %s as number %d",
		display.ExactTime(event.ParkedAt), display.Line(event.Name), event.ID))
	p.printLineField("topic", event.Topic)
	p.printLineField("ordering key", event.Key)
	p.printField("attempts", fmt.Sprint(event.Attempts))
	p.printField("error", event.Error)

	if event.Ahead != nil {
		p.printField("first", fmt.Sprintf("%s, number %d", report.EventName(event.Ahead.EventID), event.Ahead.ID))
	}
	if event.Behind > 0 {
		p.printField("behind", display.Plural(event.Behind, "event"))
	}
	for _, next := range event.Next {
		p.printField("", fmt.Sprintf("%s, number %d", report.EventName(next.EventID), next.ID))
	}

	if event.Content != nil {
		p.printContent(*event.Content)
	}
}

func (p printer) printContent(content parking.Content) {
	p.printLineField("position", content.Position)
	p.printLineField("uuid", content.UUID)
	p.printField("metadata", string(display.Headers(content.Metadata)))
	p.printEscapedField("payload", display.Payload(display.MaxPayload, content.Payload))
	p.printEscapedField("corrected to", display.Payload(display.MaxPayload, content.Correction))

	if content.IsCut {
		p.printField("", "This message is truncated. Use --json to see more of it.")
	}
}

func (p printer) printParkedGroup(group *report.ParkedGroup) {
	p.printField("parked", display.Plural(group.Events, "event")+", "+group.Label())
	p.printField("behind", display.Plural(group.Behind, "event"))
	p.printGroupErrors(group.Errors)
	p.printField("token", group.Token)
}

func (p printer) printFailureGroup(group report.FailureGroup) {
	p.printField("failed", display.Plural(len(group), "event"))
	p.printGroupErrors(group.Errors())
	p.printField("token", change.GroupToken(group))
}

func (p printer) printGroupErrors(list parked.Errors) {
	for _, common := range list.Commonest {
		p.printField("error", display.Plural(common.Events, "event")+": "+common.Error)
	}
	p.printField("", report.OmittedErrors(list))
}

// printClaim prints a claim. finalFailure may be nil.
func (p printer) printClaim(heading string, record *idempotency.Record, finalFailure *audit.Change) {
	reason := report.ClaimReason(record, "it")
	if finalFailure != nil {
		reason = report.FinalFailureReason(finalFailure)
	}

	topic := cmp.Or(display.Line(report.TopicOf(record)), "unknown")
	fmt.Fprintf(p.out, "%s will skip redeliveries, because %s (%s, topic %s).\n",
		heading, reason, display.ExactTime(record.ClaimedAt), topic)

	if finalFailure != nil {
		p.printField("error", finalFailure.Position)
	}
	if len(record.Produced) > 0 {
		fmt.Fprintf(p.out, "  %s not published yet\n", display.Plural(len(record.Produced), "message"))
	}
}

func (p printer) printFailure(heading string, event report.Failure) {
	fmt.Fprintf(p.out, "%s failed %s (%s, topic %s).\n",
		heading, display.Ago(event.FailedAt), display.ExactTime(event.FailedAt), display.Line(event.Topic))
	p.printField("error", event.Error)
	fmt.Fprintf(p.out, "  %s\n  %s\n", event.State(), event.Advice())
}

func (p printer) printCall(c report.Call) {
	p.printField("started", display.ExactTime(c.BegunAt))
	if c.Event.EventID != "" {
		p.printEscapedField("made by", display.Line(c.Event.EventID)+" for "+display.Line(c.Event.SubscriberID))
	}
	p.printField("request", string(c.Request))
	p.printField("response", string(c.Answer))

	for _, event := range c.Waiting {
		p.printEscapedField("waiting", fmt.Sprintf("%s for %s, from topic %s",
			display.Line(event.EventID), display.Line(event.SubscriberID), display.Line(event.Topic)))
	}
}

func (p printer) printOutboxMessage(msg *report.OutboxMessage) {
	label := "stored"
	if msg.IsAside() {
		label = "set aside"
	}

	p.printField(label, fmt.Sprintf("%s as number %d, %s",
		display.ExactTime(msg.StoredAt), msg.Number, display.Plural(msg.Bytes, "byte")))
	p.printLineField("event", msg.EventID)
	p.printLineField("topic", msg.Topic)
	p.printField("error", msg.Error)
	p.printContent(parking.Content{UUID: msg.UUID, Metadata: msg.Metadata, Payload: msg.Payload, IsCut: msg.IsCut})
}
