package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	// Younger calls and messages usually settle themselves. After a crash, another instance publishes what is left within 16
	// minutes.
	callPatience    = 5 * time.Minute
	publishPatience = 20 * time.Minute

	// A page shows perPage items of each list. To count and to search them, it reads maxItems more.
	perPage  = 20
	maxItems = 10_000

	shownPeriod = 14 * 24 * time.Hour
	// Each part covers 6 hours.
	shownParts = 56

	// A locked table must not hide what is in the others.
	partTimeout = 3 * time.Second
	// With a cold cache, charts take seconds. The page does not wait for them, and a reload gets further.
	chartsTimeout = 2 * time.Second
)

// status is what needs a person, and what each subscriber did lately.
type status struct {
	UncertainCalls []call
	Failed         []failure
	Unpublished    []idempotency.UnpublishedEvent
	Subscribers    []subscriber
	Pauses         []pausedHandler `json:",omitempty"`
	// Dropped counts the failures that are no longer listed, in the field Times.
	Dropped      []failure       `json:",omitempty"`
	Parking      []parking.Stats `json:",omitempty"`
	ParkedGroups []parkedGroup   `json:",omitempty"`
	Outboxes     []outbox        `json:",omitempty"`
	// HasClosedOutbox reports whether the role may not read a further outbox.
	HasClosedOutbox bool `json:",omitempty"`
	// Missing says what could not be read, and why.
	Missing []string
	// Database is set only by the command, and only if the store has a name.
	Database string `json:",omitempty"`
	// FlowError says why quiet subscribers may not be marked.
	FlowError string `json:",omitempty"`

	// page counts from 1.
	page int
	// hasMore says that the store has more items than were read.
	hasMore       bool
	keepsFailures bool
	// allFailed includes the events that wait for an uncertain call, which Failed leaves out.
	allFailed []failure
	// failedRows is Failed as the page lists it.
	failedRows   []failureGroup
	parkedEvents []parkedEvent
	changes      []audit.Change
	// parkingErr is the result of the last read of parked events.
	parkingErr error
}

type call struct {
	idempotency.CallRecord
	// Request and Answer hide the record's fields, which JSON would encode as base64.
	Request, Answer json.RawMessage
	// Example is empty in lists.
	Example json.RawMessage `json:",omitempty"`
	// Waiting has the events that failed because of this call.
	Waiting []failure
}

type subscriber struct {
	idempotency.SubscriberStats
	// Activity is nil if reading it took too long.
	Activity []int64
	// LastProcessed is older than Newest if a person has discarded or skipped an event since.
	LastProcessed time.Time `json:",omitzero"`
	IsQuiet       bool
}

// readStatus returns all that needs a person, up to the page and maxItems further ones.
func readStatus(ctx context.Context, s Store, page int) *status {
	st := readOpen(ctx, s, page)
	st.failedRows = groupFailures(st.Failed)
	st.readParking(ctx, s)
	st.missClosedParking()
	statsErr := within(ctx, partTimeout, func(ctx context.Context) error {
		stats, err := s.Stats(ctx)
		st.Pauses = pausesIn(stats)
		for _, stat := range stats {
			if !pause.Owns(stat.SubscriberID) {
				st.Subscribers = append(st.Subscribers, subscriber{SubscriberStats: stat, LastProcessed: stat.Newest})
			}
		}
		return err
	})
	if statsErr != nil {
		st.miss("subscribers", statsErr)
	}
	st.readFlow(ctx, s, statsErr)
	charts, cancel := context.WithTimeout(ctx, chartsTimeout)
	defer cancel()
	for i := range st.Subscribers {
		sub := &st.Subscribers[i]
		activity, err := s.Activity(charts, sub.SubscriberID, shownPeriod, shownParts)
		switch {
		case err == nil:
			sub.Activity = activity
		case charts.Err() == nil:
			st.miss("the chart of "+sub.SubscriberID, err)
			// If a shard is down, the counts of the others come with the error.
			if len(activity) > 0 && slices.Max(activity) > 0 {
				sub.Activity = activity
			}
		}
	}
	return st
}

// readOpen is readStatus without subscribers and groups.
func readOpen(ctx context.Context, s Store, page int) *status {
	// An empty list must be [] in JSON, not null.
	st := &status{UncertainCalls: []call{}, Failed: []failure{}, Unpublished: []idempotency.UnpublishedEvent{}, Subscribers: []subscriber{}}
	st.page = page
	limit := page*perPage + maxItems
	st.read(ctx, "failed events", func(ctx context.Context) (err error) {
		st.allFailed, st.keepsFailures, err = readFailed(ctx, s, "", limit)
		st.hasMore = len(st.allFailed) == limit
		return err
	})
	st.read(ctx, "calls", func(ctx context.Context) error {
		calls, err := s.OpenCalls(ctx, "", callPatience, limit)
		for _, c := range calls {
			if !c.IsUnderWay {
				st.UncertainCalls = append(st.UncertainCalls, newCall(c))
			}
		}
		st.hasMore = st.hasMore || len(calls) == limit
		return err
	})
	isListed := attach(st.UncertainCalls, st.allFailed)
	for _, f := range st.allFailed {
		if f.IsOverflow() {
			st.Dropped = append(st.Dropped, f)
		} else if !isListed[f.Call] {
			st.Failed = append(st.Failed, f)
		}
	}
	st.allFailed = slices.DeleteFunc(st.allFailed, failure.IsOverflow)
	st.read(ctx, "unpublished messages", func(ctx context.Context) error {
		unpublished, err := s.Unpublished(ctx, "", publishPatience, limit)
		st.Unpublished = append(st.Unpublished, unpublished...)
		st.hasMore = st.hasMore || len(unpublished) == limit
		return err
	})
	st.readOutboxes(ctx, s)
	return st
}

// read reads one part. If that fails, the others are still shown.
func (s *status) read(ctx context.Context, what string, do func(ctx context.Context) error) {
	if err := within(ctx, partTimeout, do); err != nil {
		s.miss(what, err)
	}
}

func within(ctx context.Context, limit time.Duration, do func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := do(ctx)
	if err != nil && !errors.Is(err, errRefused) && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("the database took longer than %v; look for a lock on the table, or a high load", limit)
	}
	return err
}

func (s *status) miss(what string, err error) {
	s.Missing = append(s.Missing, what+": "+err.Error())
}

// err returns an error that names the parts that could not be read.
func (s *status) err() error {
	if len(s.Missing) == 0 {
		return nil
	}
	return errors.New("not everything could be read\n  " + strings.Join(s.Missing, "\n  "))
}

// listSingly shows failures without grouping them.
func (s *status) listSingly(failed []failure) {
	s.failedRows = slices.Collect(slices.Chunk(failureGroup(failed), 1))
}

func newCall(c idempotency.CallRecord) call {
	return call{CallRecord: c, Request: c.Request, Answer: c.Answer, Example: c.Example}
}

// attach adds the events that failed because of the calls, and returns the set of those calls.
func attach(calls []call, failed []failure) map[string]bool {
	waiting := make(map[string][]failure)
	for _, f := range failed {
		waiting[f.Call] = append(waiting[f.Call], f)
	}
	ids := make(map[string]bool)
	for i := range calls {
		id := calls[i].String()
		calls[i].Waiting, ids[id] = waiting[id], true
	}
	return ids
}

// Headline says how much needs a person. Scripts match it in the first line of the command.
func (s *status) Headline() string { return cmp.Or(s.trouble(), "Nothing here needs you") }

// trouble returns the headline, or "" if the lists are complete and empty.
func (s *status) trouble() string {
	parked, n := s.countParked()
	n += len(s.UncertainCalls) + len(s.Failed) + len(s.Unpublished) + len(s.Dropped) + len(s.StuckOutboxes())
	for _, p := range s.Pauses {
		if p.IsIgnored() || p.isLong() {
			n++
		}
	}
	isPart := s.hasMore || len(s.Missing) > 0 || len(s.Dropped) > 0 || s.HasClosedOutbox
	switch {
	case n == 0 && isPart:
		return incomplete
	case n == 0 && parked > 0:
		return display.Plural(parked, "parked event") + " will be retried"
	case n == 0:
		return ""
	case isPart:
		return "At least " + needYou(n)
	}
	return needYou(n)
}

// PageHeadline is [status.Headline] without the claim that all is well, which the database cannot know.
func (s *status) PageHeadline() string {
	switch trouble, quiet := s.trouble(), len(s.Quiet()); {
	case trouble != "":
		return trouble
	case quiet > 0:
		return display.Plural(quiet, "handler") + " went quiet"
	case s.FlowError != "":
		return incomplete
	case len(s.Pauses) > 0:
		return "Somebody has paused " + display.Plural(len(s.Pauses), "handler")
	case !s.keepsFailures || s.parkingDoubt() != "":
		return "This page has no problem to list"
	}
	return "No event is parked or has failed"
}

// Elsewhere says what is not in the database.
func (s *status) Elsewhere() string {
	text := heldEvents + "Events that failed, or that are held," + elsewhere
	if s.keepsFailures {
		text = heldEvents + "Held events" + elsewhere
	}
	if s.HasClosedOutbox {
		text = "This database role may not read an outbox, so messages may wait there unseen; grant SELECT on its table. " + text
	}
	return text + s.parkingDoubt()
}

// ShownCalls returns the uncertain calls on this page.
func (s *status) ShownCalls() []call { return onPage(s.UncertainCalls, s.page) }

// ShownFailed returns the failed events on this page.
func (s *status) ShownFailed() []failureGroup { return onPage(s.failedRows, s.page) }

// ShownParkedGroups returns the groups of parked events on this page.
func (s *status) ShownParkedGroups() []parkedGroup { return onPage(s.ParkedGroups, s.page) }

// ShownParked returns the parked events on this page.
func (s *status) ShownParked() []parkedEvent { return onPage(s.parkedEvents, s.page) }

// ShownChanges returns the changes of a handler on this page.
func (s *status) ShownChanges() []audit.Change { return onPage(s.changes, s.page) }

// IsCutOff reports whether this page ends a list of which the table may have more.
func (s *status) IsCutOff() bool {
	return s.page*perPage == maxParked && len(s.ShownParked())+len(s.ShownParkedGroups()) > 0
}

// ShownUnpublished returns the events with unpublished messages on this page.
func (s *status) ShownUnpublished() []idempotency.UnpublishedEvent {
	return onPage(s.Unpublished, s.page)
}

func onPage[T any](items []T, page int) []T {
	from := min((page-1)*perPage, len(items))
	return items[from:min(from+perPage, len(items))]
}

// Previous returns the number of the page before, or 0.
func (s *status) Previous() int { return s.page - 1 }

// Next returns the number of the next page, or 0.
func (s *status) Next() int {
	if s.longestList() > s.page*perPage {
		return s.page + 1
	}
	return 0
}

func (s *status) longestList() int {
	return max(len(s.UncertainCalls), len(s.failedRows), len(s.Unpublished), len(s.ParkedGroups), len(s.parkedEvents), len(s.changes))
}
