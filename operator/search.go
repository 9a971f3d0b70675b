package operator

import (
	"context"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// finder looks up what a person asks for.
type finder struct {
	store Store
	page  int
	// payloadBytes is how much of a stored message the person gets.
	payloadBytes int
}

// found is what the store knows of an event, a call or a group.
type found struct {
	finder
	Text string
	// IsHandler reports whether Text is a subscriber ID whose changes are listed.
	IsHandler bool
	// Records, Failed and Parked are those of the event whose ID is Text.
	Records []*idempotency.Record
	Failed  []failure
	Parked  []parkedEvent
	// Calls are those whose ID is Text.
	Calls []call
	// Changes are those of the event or the call.
	Changes []audit.Change
	// Unfinished has the other subscribers of the event's topic.
	Unfinished []string
	// Matches is nil if there is nothing to say about the search for a part of an ID.
	Matches *matches

	ParkedGroup   *parkedGroup
	FailedGroup   failureGroup
	OutboxMessage *outboxMessage

	// Open has the other items that contain Text, or the events of the group.
	Open *status
	// ifEmpty explains an empty result.
	ifEmpty string
}

// search finds events by their ID and calls by "name/key", or by a part of the ID. Of those that need a person, it also finds
// parts of the subscriber and the error.
func (by finder) search(ctx context.Context, text string) *found {
	began := time.Now()
	open := readOpen(ctx, by.store, by.page)
	f := &found{finder: by, Text: text, Open: open, ifEmpty: notFound}
	f.readExact(ctx)
	// An ID may end with a space or look like an escape, but most of those come from pasting.
	if pasted := display.Unescape(strings.TrimSpace(text)); pasted != text && !f.hasExact() {
		f.Text = pasted
		f.readExact(ctx)
	}
	f.readChanges(ctx, "")
	attach(f.Calls, open.allFailed)

	isOther := func(id string, more ...string) bool {
		return f.Text != "" && id != f.Text && slices.ContainsFunc(append(more, id), func(s string) bool { return strings.Contains(s, f.Text) })
	}
	open.UncertainCalls = slices.DeleteFunc(open.UncertainCalls, func(c call) bool { return !isOther(c.String()) })
	open.listSingly(slices.DeleteFunc(open.allFailed, func(e failure) bool { return e.Group != f.Text && !isOther(e.EventID, e.SubscriberID, e.Error) }))
	open.Unpublished = slices.DeleteFunc(open.Unpublished, func(e idempotency.UnpublishedEvent) bool { return !isOther(e.EventID, e.SubscriberID) })
	// This reads the whole table, which the page of one event does not need.
	if isEvent := len(f.Records)+len(f.Parked) > 0; f.Text != "" && (!isEvent || len(f.Parked) == maxDetailed) {
		open.readParkedEvents(ctx, f.store, parking.Query{Search: f.Text})
		open.parkedEvents = slices.DeleteFunc(open.parkedEvents, func(e parkedEvent) bool {
			return slices.ContainsFunc(f.Parked, func(shown parkedEvent) bool { return shown.ID == e.ID })
		})
	}
	open.missClosedParking()
	// A stuck outbox may hold the messages of any event.
	open.Outboxes = open.StuckOutboxes()
	f.readUnfinished(ctx)
	f.readMatches(ctx, began)
	if f.hasExact() {
		open.Dropped = nil
	} else if len(open.Dropped) > 0 {
		f.ifEmpty += maybeDropped
	}
	return f
}

// parked finds a parked event by its number, because its event ID may be missing or shared.
func (by finder) parked(ctx context.Context, number string) *found {
	f := &found{finder: by, Text: "Parked event " + number, Open: &status{page: 1}, ifEmpty: "No parked event matches. It may have been processed or discarded."}
	if id := parseNumber(number); id > 0 {
		f.readParked(ctx, parking.Query{ID: id})
	}
	if len(f.Parked) > 0 {
		if f.Text = f.Parked[0].EventID; f.Text != "" {
			f.readChanges(ctx, f.Text)
		}
	}
	return f
}

// group finds the parked and the failed events of a subscriber that have one kind of error.
func (by finder) group(ctx context.Context, name, id string) *found {
	f := &found{finder: by, Text: name, Open: &status{page: by.page}, ifEmpty: "This subscriber has no such group, or no event is left in it."}
	f.Open.read(ctx, "failed events", func(ctx context.Context) error {
		failed, _, err := readFailed(ctx, f.store, "", maxItems)
		f.FailedGroup = inGroup(failed, name, id)
		f.Open.listSingly(f.FailedGroup)
		return err
	})
	f.Open.readParked(ctx, f.store, "the group", func(ctx context.Context, table *parking.Table) (err error) {
		f.ParkedGroup, err = findParkedGroup(ctx, f.store, table, name, id)
		return err
	})
	if f.ParkedGroup != nil {
		f.Open.readParkedEvents(ctx, f.store, parking.Query{Name: f.ParkedGroup.Name, Group: id})
	}
	return f
}

func (f *found) readExact(ctx context.Context) {
	f.readEvent(ctx)
	f.Open.read(ctx, "the call", func(ctx context.Context) (err error) {
		f.Calls, err = f.findCalls(ctx, f.Text)
		return err
	})
}

func (f *found) readEvent(ctx context.Context) {
	if !isStorable(f.Text) {
		return
	}
	// An event gets its claim before it leaves the parking table, so in this order, one of the two is found.
	if f.Text != "" {
		f.readParked(ctx, parking.Query{EventID: f.Text})
	}
	f.Open.read(ctx, "the event", func(ctx context.Context) (err error) {
		f.Records, err = f.store.Find(ctx, f.Text)
		f.Records = slices.DeleteFunc(f.Records, func(r *idempotency.Record) bool { return pause.Owns(r.SubscriberID) })
		return err
	})
	f.Open.read(ctx, "the event's error", func(ctx context.Context) (err error) {
		f.Failed, _, err = readFailed(ctx, f.store, f.Text, maxItems)
		// For an empty ID, the store returns all failed events.
		f.Failed = slices.DeleteFunc(f.Failed, func(e failure) bool { return f.Text == "" && e.EventID != "" || e.IsOverflow() })
		for i := range f.Failed {
			e := &f.Failed[i]
			e.Call, e.callAdvice = f.explainCall(ctx, e.Error)
		}
		return err
	})
}

func (f *found) readParked(ctx context.Context, q parking.Query) {
	f.Open.readParked(ctx, f.store, "the parked event", func(ctx context.Context, table *parking.Table) (err error) {
		q.Limit = maxDetailed
		f.Parked, err = listParked(ctx, table, q)
		for i := 0; i < len(f.Parked) && err == nil; i++ {
			e := &f.Parked[i]
			e.Call, e.callAdvice = f.explainCall(ctx, e.Error)
			err = e.readDetails(ctx, table, f.payloadBytes)
		}
		return err
	})
	for _, e := range f.Parked {
		f.Open.addPause(ctx, f.store, e.SubscriberID)
	}
	if len(f.Parked) > 0 {
		f.Open.readParkingStats(ctx, f.store)
		f.Open.Parking = slices.DeleteFunc(f.Open.Parking, func(p parking.Stats) bool {
			return !slices.ContainsFunc(f.Parked, func(e parkedEvent) bool { return e.Name == p.Name })
		})
	}
}

func (by finder) findCalls(ctx context.Context, id string) (calls []call, _ error) {
	for i, c := range id {
		// Each slash may be the separator, because the name may contain slashes.
		if c != '/' || !isStorable(id) {
			continue
		}
		record, err := by.store.LookupCall(ctx, idempotency.CallID{Name: id[:i], Key: id[i+1:]})
		if err != nil {
			return calls, err
		}
		if record != nil {
			calls = append(calls, newCall(*record))
		}
	}
	return calls, nil
}

func (f *found) hasExact() bool {
	return len(f.Records)+len(f.Failed)+len(f.Parked)+len(f.Calls)+len(f.Changes) > 0 || f.OutboxMessage != nil
}

// NotFound explains why nothing was found. It is empty if something was, or may have been missed.
func (f *found) NotFound() string {
	if f.hasExact() || !f.Matches.isEmpty() || f.Open.longestList() > 0 || len(f.Open.Missing) > 0 {
		return ""
	}
	return f.ifEmpty
}

// MessagesEach returns how many unpublished messages each record may show, so that all together fill one page.
func (f *found) MessagesEach() int {
	publishers := 0
	for _, r := range f.Records {
		publishers += min(len(r.Produced), 1)
	}
	return perPage / max(publishers, 1)
}

// Heading names the subscriber of an event. If the search left out a shard key, it adds the whole ID, which actions need.
func (f *found) Heading(key idempotency.Key) string {
	if strings.HasPrefix(key.EventID, f.Text+"@") {
		return display.Line(key.SubscriberID) + " (" + display.Line(key.EventID) + ")"
	}
	return display.Line(key.SubscriberID)
}

// isStorable reports whether databases take the text. They return an error for others.
func isStorable(text string) bool { return utf8.ValidString(text) && !strings.ContainsRune(text, 0) }
