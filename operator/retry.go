package operator

import (
	"context"
	"net/url"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// This file says how a retry has ended. The queries come from [change.result].

const retryWaits = "The handler is paused, so the retry waits until the pause ends."

// followRetry returns no notice unless the query is that of a retry. It ignores errors, because the page below the notice reports them.
func followRetry(ctx context.Context, s Store, query url.Values) (notice string, isPending bool) {
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()
	_ = onParking(s, func(table *parking.Table) (err error) {
		if query.Has("attempts") {
			notice, isPending, err = followOne(ctx, s, table, query)
		} else if query.Has("since") {
			notice, isPending, err = followMany(ctx, s, query)
		}
		return err
	})
	if isPending && isRetryPaused(ctx, s, query) {
		return notice + " " + retryWaits, false
	}
	return notice, isPending
}

// isRetryPaused reports whether the query is that of a retry whose handler is paused. It ignores errors, because the retry is stored.
func isRetryPaused(ctx context.Context, s Store, query url.Values) bool {
	table, err := parking.TableOf(s)
	if err != nil || !query.Has("of") {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()
	// The name of parked events may differ from their subscriber ID.
	events, _ := table.List(ctx, parking.Query{Name: query.Get("of"), Limit: 1})
	return slices.ContainsFunc(events, func(e parking.Event) bool {
		record, _ := s.Lookup(ctx, idempotency.Key(pause.Key(e.SubscriberID)))
		return record != nil
	})
}

func followOne(ctx context.Context, s Store, table *parking.Table, query url.Values) (notice string, isPending bool, _ error) {
	e, err := findParked(ctx, table, parseNumber(query.Get("parked")))
	switch {
	case err != nil:
		return "", false, err
	case e != nil && int64(e.Attempts) > parseNumber(query.Get("attempts")):
		return "The retry failed: " + display.Summary(e.Error), false, nil
	case e != nil:
		return "The retry was requested, and has not ended yet.", true, nil
	}
	record, err := s.Lookup(ctx, idempotency.Key{SubscriberID: query.Get("subscriber"), EventID: query.Get("event")})
	if record == nil || parking.IsDiscarded(record) {
		return "The event is no longer parked.", false, err
	}
	return "The retry succeeded. The event is processed.", false, nil
}

// followMany counts all events of the subscriber, because an event that fails again may change its group.
func followMany(ctx context.Context, s Store, query url.Values) (notice string, isPending bool, _ error) {
	p, err := innerTable(s).Progress(ctx, query.Get("of"), parseNumber(query.Get("since")))
	if err != nil {
		return "", false, err
	}
	notice = "The retry of " + display.Plural(parseNumber(query.Get("events")), "event")
	switch {
	case p.Due > 0:
		return notice + " has not ended yet: " + display.Amount(p.Due) + " to go, " + display.Amount(p.Failed) + " failed.", true, nil
	case p.Failed > 0:
		return notice + " has ended. Since it began, " + display.Plural(p.Failed, "parked event") + " of this subscriber failed.", false, nil
	}
	return notice + " has ended, and none failed.", false, nil
}
