package operator

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// This file has the output of the command.

// describeFlow prints the lines of status that follow the headline.
func (c *command) describeFlow(s *status) {
	if s.Database != "" {
		fmt.Fprintln(c.out, "Database:", display.Line(s.Database))
	}
	fmt.Fprintln(c.out, s.LastEvent())
	quiet := s.Quiet()
	for _, sub := range onPage(quiet, 1) {
		fmt.Fprintf(c.out, "%s was busy and went quiet %s.\n", display.Line(sub.SubscriberID), display.Ago(sub.LastProcessed))
	}
	if len(quiet) > 0 {
		c.field("causes", quietCauses)
	}
}

// list prints the first page of the items that need a person. ifCut says how to get the others.
func (c *command) list(s *status, ifCut string) error {
	for _, p := range s.Pauses {
		fmt.Fprintln(c.out, display.Line(p.SubscriberID), p.State())
	}
	for _, warning := range s.Warnings() {
		fmt.Fprintln(c.out, warning)
	}
	for _, dropped := range s.Dropped {
		fmt.Fprintf(c.out, "%s Then run: dismiss %q %q\n", dropped.State(), dropped.SubscriberID, dropped.EventID)
	}
	groups := newTable(c.out, "PARKED", "SUBSCRIBER", "GROUP", "OLDEST", "BEHIND", "STATE", "ERROR")
	for _, g := range s.ShownParkedGroups() {
		events := display.Plural(g.Events, "event")
		if g.Only != nil {
			events = eventName(g.Only.EventID)
		}
		groups.row(events, display.Line(g.Name), g.ID, display.Ago(g.Oldest), display.Amount(g.Behind), g.Label(), display.Summary(g.Error))
	}
	parked := newTable(c.out, "PARKED EVENT", "SUBSCRIBER", "NUMBER", "PARKED", "BEHIND", "STATE", "ERROR")
	for _, e := range s.ShownParked() {
		parked.row(eventName(e.EventID), display.Line(e.Name), fmt.Sprint(e.ID), display.Ago(e.ParkedAt), display.Amount(e.Behind), e.Label(), display.Summary(e.Error))
	}
	calls := newTable(c.out, "UNCERTAIN CALL", "OPERATION KEY", "BEGUN", "REQUEST")
	for _, call := range s.ShownCalls() {
		calls.row(display.Line(call.Name), display.Line(call.Key), display.Ago(call.BegunAt), display.Line(string(call.Request)))
	}
	failed := newTable(c.out, "FAILED EVENT", "SUBSCRIBER", "GROUP", "FAILED", "STATE", "ERROR")
	for _, g := range s.ShownFailed() {
		e := g.Oldest()
		events := eventName(e.EventID)
		if len(g) > 1 {
			events += " and " + display.Amount(int64(len(g)-1)) + " more"
		}
		failed.row(events, display.Line(e.SubscriberID), e.Group, display.Ago(e.FailedAt), g.State(), display.Summary(e.Error))
	}
	unpublished := newTable(c.out, "UNPUBLISHED EVENT", "SUBSCRIBER", "PROCESSED", "MESSAGES")
	for _, e := range s.ShownUnpublished() {
		unpublished.row(display.Line(e.EventID), display.Line(e.SubscriberID), display.Ago(e.ClaimedAt), fmt.Sprint(e.Messages))
	}
	err := errors.Join(groups.Flush(), parked.Flush(), calls.Flush(), failed.Flush(), unpublished.Flush(), c.listOutboxes(s))
	for _, p := range onPage(s.InManyGroups(), 1) {
		fmt.Fprintf(c.out, "\nTo retry all groups of %s, use the command retry-all %q\n", display.Line(p.Name), p.Name)
	}
	if s.Next() > 0 {
		fmt.Fprintf(c.out, "\nThese are the first %d of each. %s\n", perPage, ifCut)
	}
	return err
}

func (c *command) listOutboxes(s *status) error {
	list := newTable(c.out, "OUTBOX", "WAITING", "OLDEST", "FIRST MESSAGE")
	for _, o := range s.Outboxes {
		oldest, first := "-", "-"
		if o.Messages > 0 {
			oldest = display.Ago(o.Oldest)
		}
		if m := o.First; m != nil {
			first = fmt.Sprintf("number %d, %s, for topic %s, %s", m.Number, eventName(m.ID()), display.Line(m.Topic), display.Plural(m.Bytes, "byte"))
		}
		list.row(display.Line(o.Name), o.Count(), oldest, first)
	}
	err := list.Flush()
	if len(s.StuckOutboxes()) > 0 {
		fmt.Fprintln(c.out, stuckOutbox, "The command for that is discard-outbox.")
	}
	return err
}

func (c *command) listMatches(m *matches) error {
	if m == nil {
		return nil
	}
	claims := newTable(c.out, "EVENT THAT CONTAINS THE TEXT", "SUBSCRIBER", "STATE")
	for _, e := range m.Claims.Found {
		claims.row(display.Line(e.EventID), display.Line(e.SubscriberID), outcome(e.Topic)+" at "+display.ExactTime(e.ClaimedAt))
	}
	calls := newTable(c.out, "CALL THAT CONTAINS THE TEXT", "BEGUN", "STATE")
	for _, call := range m.Calls.Found {
		state := "no answer"
		if call.IsAnswered {
			state = "answered"
		}
		calls.row(display.Line(call.String()), display.ExactTime(call.BegunAt), state)
	}
	err := errors.Join(claims.Flush(), calls.Flush())
	fmt.Fprintln(c.out, "\n"+m.Reach())
	return err
}

func (c *command) show(f *found) error {
	if c.hidesPayloads {
		f.hideContents()
	}
	if c.asJSON {
		return errors.Join(c.print(f.entries()), f.Open.err())
	}
	for _, e := range f.Parked {
		fmt.Fprintln(c.out, e.Advice())
		c.describeParked(e)
	}
	c.describeGroup(f.ParkedGroup, f.FailedGroup)
	for _, r := range f.Records {
		fmt.Fprintf(c.out, "%s skips redeliveries, because %s (%s, topic %s).\n", f.Heading(r.Key), recordState(r, "it"), display.ExactTime(r.ClaimedAt), cmp.Or(display.Line(topicOf(r)), "unknown"))
		if len(r.Produced) > 0 {
			fmt.Fprintf(c.out, "  %s not published yet\n", display.Plural(len(r.Produced), "message"))
		}
	}
	for _, e := range f.Failed {
		fmt.Fprintf(c.out, "%s failed %s (%s, topic %s).\n", f.Heading(e.Key), display.Ago(e.FailedAt), display.ExactTime(e.FailedAt), display.Line(e.Topic))
		c.field("error", e.Error)
		fmt.Fprintf(c.out, "  %s\n  %s\n", e.State(), e.Advice())
	}
	for _, call := range f.Calls {
		fmt.Fprintln(c.out, call.State())
		c.describe(call)
	}
	c.describeOutboxMessage(f.OutboxMessage)
	for _, change := range f.Changes {
		fmt.Fprintln(c.out, whoDidWhat(change))
	}
	if len(f.Unfinished) > 0 {
		fmt.Fprintf(c.out, "%s\n  %s\n", unfinished, display.Line(strings.Join(f.Unfinished, ", ")))
	}
	if text := f.NotFound(); text != "" {
		fmt.Fprintln(c.out, text)
	}
	ifCut := "To get others, enter a longer text."
	if f.ParkedGroup != nil || len(f.FailedGroup) > 0 {
		ifCut = "To get all, use --json."
	}
	return errors.Join(c.list(f.Open, ifCut), c.listMatches(f.Matches), f.Open.err())
}

// entry is an event in JSON. Only a processed one has its fields at the top, because scripts take a subscriber ID there as proof.
type entry struct {
	Kind string
	*idempotency.Record
	Discarded *idempotency.Record `json:",omitempty"`
	Failed    *failure            `json:",omitempty"`
	Parked    *parkedEvent        `json:",omitempty"`
	Call      *call               `json:",omitempty"`
	Outbox    *outboxMessage      `json:",omitempty"`
	Changes   []audit.Change      `json:",omitempty"`
}

func (f *found) entries() []entry {
	// An empty list must be [] in JSON, not null.
	entries := []entry{}
	add := func(subscriberID string, e entry) {
		e.Changes = slices.DeleteFunc(slices.Clone(f.Changes), func(c audit.Change) bool { return c.SubscriberID != subscriberID })
		entries = append(entries, e)
	}
	for _, r := range f.Records {
		if parking.IsDiscarded(r) {
			add(r.SubscriberID, entry{Kind: "discarded", Discarded: r})
		} else {
			add(r.SubscriberID, entry{Kind: "processed", Record: r})
		}
	}
	for _, e := range f.Failed {
		add(e.SubscriberID, entry{Kind: "failed", Failed: &e})
	}
	for _, e := range f.Parked {
		add(e.SubscriberID, entry{Kind: "parked", Parked: &e})
	}
	for _, c := range f.Calls {
		add("", entry{Kind: "call", Call: &c})
	}
	if f.OutboxMessage != nil {
		add("", entry{Kind: "outbox", Outbox: f.OutboxMessage})
	}
	return entries
}

// describeChange prints what a person has to see before they decide.
func (c *command) describeChange(change *change) {
	if change.Call != nil {
		c.describe(*change.Call)
	}
	if change.Parking != nil {
		c.field("parked", display.Plural(change.Parking.Events, "event"))
	}
	c.describeOutboxMessage(change.OutboxMessage)
	c.describeGroup(change.ParkedGroup, change.FailedGroup)
	if g := change.ParkedGroup; g != nil && g.IsConflict() {
		fmt.Fprintln(c.out, parkedConflict(g.Error))
	}
	if e := change.Parked; e != nil {
		if c.describeParked(*e); e.IsConflict() {
			fmt.Fprintln(c.out, parkedConflict(e.Error))
		}
	}
	if change.key != nil {
		c.field("token", change.key.token)
	}
	if change.Correction != nil {
		for _, line := range change.Correction.Difference() {
			fmt.Fprintln(c.out, " ", line.Sign, line.Text)
		}
	}
	fmt.Fprintln(c.out, change.Consequence)
	if change.NeedsAnswer {
		fmt.Fprintln(c.out, change.Fields())
		if change.Call.Example != nil {
			fmt.Fprintf(c.out, "  example  %s\n", display.Line(string(change.Call.Example)))
		}
		fmt.Fprintf(c.out, "  yours    %s\n", display.Line(change.Answer))
	}
}

func (c *command) describeOutboxMessage(m *outboxMessage) {
	if m == nil {
		return
	}
	c.field("stored", fmt.Sprintf("%s as number %d, with %s", display.ExactTime(m.StoredAt), m.Number, display.Plural(m.Bytes, "byte")))
	c.field("event", display.Line(m.EventID))
	c.field("topic", display.Line(m.Topic))
	c.describeContent(parking.Content{UUID: m.UUID, Metadata: m.Metadata, Payload: m.Payload, IsCut: m.IsCut})
}

func (c *command) describe(call call) {
	c.field("begun", display.ExactTime(call.BegunAt))
	c.field("request", string(call.Request))
	c.field("answer", string(call.Answer))
	for _, e := range call.Waiting {
		c.escapedField("waiting", fmt.Sprintf("%s for %s, from topic %s", display.Line(e.EventID), display.Line(e.SubscriberID), display.Line(e.Topic)))
	}
}

func (c *command) describeParked(e parkedEvent) {
	c.field("event", eventName(e.EventID))
	c.field("parked", fmt.Sprintf("%s, for %s as number %d", display.ExactTime(e.ParkedAt), display.Line(e.Name), e.ID))
	c.field("topic", display.Line(e.Topic))
	c.field("ordering key", display.Line(e.Key))
	c.field("attempts", fmt.Sprint(e.Attempts))
	c.field("error", e.Error)
	if e.Ahead != nil {
		c.field("first", fmt.Sprintf("%s, number %d", eventName(e.Ahead.EventID), e.Ahead.ID))
	}
	if e.Behind > 0 {
		c.field("behind", display.Plural(e.Behind, "event"))
	}
	for _, next := range e.Next {
		c.field("", fmt.Sprintf("%s, number %d", eventName(next.EventID), next.ID))
	}
	if e.Content != nil {
		c.describeContent(*e.Content)
	}
}

func (c *command) describeContent(m parking.Content) {
	c.field("position", display.Line(m.Position))
	c.field("uuid", display.Line(m.UUID))
	c.field("metadata", string(display.Headers(m.Metadata)))
	c.escapedField("payload", display.Payload(display.MaxPayload, m.Payload))
	c.escapedField("corrected to", display.Payload(display.MaxPayload, m.Correction))
	if m.IsCut {
		c.field("", "A part of the message is left out. To get more, use --json.")
	}
}

func (c *command) describeGroup(parked *parkedGroup, failed failureGroup) {
	if parked != nil {
		c.field("parked", display.Plural(parked.Events, "event")+", "+parked.Label())
		c.field("behind", display.Plural(parked.Behind, "event"))
		c.describeErrors(parked.Errors)
		c.field("token", parked.Token)
	}
	if len(failed) > 0 {
		c.field("failed", display.Plural(len(failed), "event"))
		c.describeErrors(failed.Errors())
		c.field("token", failed.token())
	}
}

func (c *command) describeErrors(list parked.Errors) {
	for _, e := range list.Commonest {
		c.field("error", display.Plural(e.Events, "event")+": "+e.Error)
	}
	c.field("", moreErrors(list))
}

func (c *command) field(name, text string) {
	c.escapedField(name, display.Lines(display.MaxPayload, text))
}

// escapedField prints a text unless it is empty. All its lines are indented, so none can pass for the command's own.
func (c *command) escapedField(name, text string) {
	if text != "" {
		fmt.Fprintf(c.out, "  %-12s %s\n", name, strings.ReplaceAll(text, "\n", "\n               "))
	}
}

func (c *command) print(value any) error {
	text, err := json.MarshalIndent(value, "", "  ")
	if err == nil {
		_, err = fmt.Fprintf(c.out, "%s\n", display.EscapeJSON(text))
	}
	return err
}

// table collects rows, and prints them below a blank line and its heading.
type table struct {
	out     io.Writer
	heading string
	rows    []string
}

func newTable(out io.Writer, heading ...string) *table {
	return &table{out: out, heading: strings.Join(heading, "\t")}
}

func (t *table) row(cells ...string) { t.rows = append(t.rows, strings.Join(cells, "\t")) }

// Flush prints the table, unless it has no rows.
func (t *table) Flush() error {
	if len(t.rows) == 0 {
		return nil
	}
	aligned := tabwriter.NewWriter(t.out, 0, 0, 2, ' ', 0)
	_, err := fmt.Fprintf(aligned, "\n%s\n%s\n", t.heading, strings.Join(t.rows, "\n"))
	return errors.Join(err, aligned.Flush())
}
