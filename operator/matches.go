package operator

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// glanceTimeout bounds the search beside an event that was found by its whole ID, which is mostly all that the person wants.
const glanceTimeout = 500 * time.Millisecond

// maxMatches is how many claims and calls a search lists.
const maxMatches = 50

// matches are the claims and calls whose IDs contain a text.
type matches struct {
	Claims search.Result[search.Claim]
	Calls  search.Result[search.Call]
}

// readMatches searches both tables at once, in the time that the rest of the lookup has left.
func (f *found) readMatches(ctx context.Context, began time.Time) {
	if _, canSearch := stores.Find[stores.Source](f.store); !canSearch || f.Text == "" {
		return
	}
	limit := max(partTimeout-time.Since(began), partTimeout/2).Round(100 * time.Millisecond)
	if f.hasExact() {
		limit = glanceTimeout
	}
	m := &matches{}
	err := within(ctx, limit, func(ctx context.Context) error {
		var both sync.WaitGroup
		var ofClaims, ofCalls error
		both.Go(func() { m.Calls, ofCalls = searchAll(ctx, f.store, f.Text, (*search.Searcher).Calls) })
		m.Claims, ofClaims = searchAll(ctx, f.store, f.Text, (*search.Searcher).Claims)
		both.Wait()
		return errors.Join(ofClaims, ofCalls)
	})
	if err != nil && !f.hasExact() {
		f.Open.miss("IDs that contain the text", err)
	}
	m.Claims.Found = slices.DeleteFunc(m.Claims.Found, func(c search.Claim) bool {
		return pause.Owns(c.SubscriberID) || slices.ContainsFunc(f.Records, func(shown *idempotency.Record) bool { return shown.Key == c.Key })
	})
	m.Calls.Found = slices.DeleteFunc(m.Calls.Found, func(c search.Call) bool {
		return slices.ContainsFunc(f.Open.UncertainCalls, func(shown call) bool { return shown.CallID == c.CallID })
	})
	if !f.hasExact() || !m.isEmpty() {
		f.Matches = m
	}
}

// searchAll joins the results of all databases. It reaches only as far back as the shortest of them.
func searchAll[T search.Match](ctx context.Context, s Store, text string,
	find func(*search.Searcher, context.Context, string, int) (search.Result[T], error),
) (search.Result[T], error) {
	results, err := stores.Gather(ctx, s, "", func(ctx context.Context, db stores.Database) ([]search.Result[T], error) {
		result, err := find(db.Search, ctx, text, maxMatches)
		return []search.Result[T]{result}, err
	})
	if err != nil {
		results = append(results, search.Result[T]{})
	}
	return search.Merge(text, maxMatches, results...), err
}

func (m *matches) isEmpty() bool { return m == nil || len(m.Claims.Found)+len(m.Calls.Found) == 0 }

// Reach says how far back the search has looked, and what it leaves out.
func (m *matches) Reach() string {
	text := "The search looked at " + reach(m.Claims, "processed events") + ", and at " + reach(m.Calls, "calls") + "."
	if !m.Claims.IsComplete || !m.Calls.IsComplete {
		text += " Then its time was up. To find an older one, enter its whole event ID, or the call's name and operation key."
	}
	if m.Claims.HasMore || m.Calls.HasMore {
		text += " More IDs contain the text than are listed, so enter a longer one."
	}
	return text
}

func reach[T search.Match](r search.Result[T], what string) string {
	switch {
	case r.IsComplete:
		return "all " + what + " that are stored"
	case r.Since.IsZero():
		return "only some " + what
	}
	// The text has no fraction of a second, so it must round up to be true.
	return "the " + what + " back to " + display.ExactTime(r.Since.Add(time.Second)) + " (" + display.Ago(r.Since) + ")"
}

// readUnfinished finds the other subscribers of the event's topic. Without them, an event that hangs in one handler would look done.
func (f *found) readUnfinished(ctx context.Context) {
	var topic string
	hasIt := make(map[string]bool)
	for _, r := range f.Records {
		topic, hasIt[r.SubscriberID] = cmp.Or(topic, topicOf(r)), true
	}
	for _, e := range f.Failed {
		topic, hasIt[e.SubscriberID] = cmp.Or(topic, e.Topic), true
	}
	for _, e := range slices.Concat(f.Parked, f.Open.parkedEvents) {
		if e.EventID == f.Text {
			topic, hasIt[e.SubscriberID] = cmp.Or(topic, e.Topic), true
		}
	}
	if topic == "" || f.Text == "" {
		return
	}
	f.Open.read(ctx, "the subscribers of the topic", func(ctx context.Context) error {
		ids, err := stores.Gather(ctx, f.store, f.Text, func(ctx context.Context, db stores.Database) ([]string, error) {
			return db.Search.Subscribers(ctx, topic)
		})
		f.Unfinished = slices.DeleteFunc(ids, func(id string) bool { return hasIt[id] })
		return err
	})
}
