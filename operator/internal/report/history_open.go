package report

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// maxOpenSteps is how many unfinished steps a history lists from each queue or table.
const maxOpenSteps = 20

// readParked finds nothing for a service that doesn't record ordering keys. Parking has keys of its own
// there, and a timeline of only their parked events would pass for the whole history.
func (r *historyReader) readParked(ctx context.Context) {
	if len(r.names) == 0 {
		return
	}

	// The first event of a queue says how many are behind it, so a cut queue needs no remark.
	queued := readParkingSection(ctx, r.sectionReader, "parked events",
		func(ctx context.Context, table backend.ParkingTable) ([]ParkedEvent, error) {
			found, err := table.ListQueues(ctx, r.OrderingKey, maxOpenSteps)
			return newParkedEvents(ctx, table, eventsOf(found)), err
		})
	others := readParkingSection(ctx, r.sectionReader, "parked events",
		func(ctx context.Context, table backend.ParkingTable) ([]ParkedEvent, error) {
			found, err := table.ListOutsideQueues(ctx, r.OrderingKey, maxOpenSteps+1)
			events := newParkedEvents(ctx, table, eventsOf(found))

			// The event that blocks one of these may have another ordering key, and then isn't listed.
			for i := 0; i < len(events) && err == nil; i++ {
				err = events[i].LoadNeighbors(ctx, table)
			}
			return events, err
		})
	if backend.IsParkingForbidden(r.lastParkingErr) {
		r.addGap("This database user can't read parked events, so they aren't shown.")
	}

	for _, event := range slices.Concat(queued, firstOpen(r, others, "parked events")) {
		r.Steps = append(r.Steps, parkedStep(&event))
	}
}

func (r *historyReader) readOpen(ctx context.Context) {
	for _, open := range gatherHistory(ctx, r, func(ctx context.Context, s *search.Searcher) (search.Open, error) {
		return s.Open(ctx, r.OrderingKey, maxOpenSteps+1)
	}) {
		for _, event := range firstOpen(r, open.Failures, "failed events") {
			r.Steps = append(r.Steps, failureStep(NewFailure(event)))
		}
		for _, event := range firstOpen(r, open.Unpublished, "events with unpublished messages") {
			r.Steps = append(r.Steps, unpublishedStep(event))
		}
		r.addCalls(firstOpen(r, open.Calls, "calls without a response"))
	}
}

// readOutboxes isn't part of a section, because each scan has its own time limits.
func (r *historyReader) readOutboxes(ctx context.Context) {
	if len(r.names) == 0 {
		r.addGap("Parked events and outbox messages weren't searched, because the name of the ordering key isn't recorded. " +
			"Install the middleware on a router, and let the service and this user access idempotency_change.")
		return
	}

	databases, err := listDatabases(ctx, r.store)
	scans := make([][]outboxes.KeyScan, len(databases))
	errs := make([]error, len(databases))

	var wg sync.WaitGroup
	for i, db := range databases {
		wg.Go(func() { scans[i], errs[i] = db.Outboxes.ScanForKey(ctx, r.names, r.OrderingKey, maxOpenSteps+1) })
	}
	wg.Wait()

	for i, db := range databases {
		err = errors.Join(err, errs[i])
		for _, scan := range scans[i] {
			err = errors.Join(err, r.addScan(ctx, db, scan))
		}
	}
	if err != nil {
		r.reportMissing("outboxes", err)
	}
}

// addScan returns the scan's error unless it's only a missing privilege.
func (r *historyReader) addScan(ctx context.Context, db backend.Database, scan outboxes.KeyScan) error {
	name := ShardPrefix(db.Shard) + scan.Table

	for _, msg := range firstOpen(r, scan.Messages, "messages in "+display.Line(name)) {
		if msg.DueAt.IsZero() {
			msg.Error = db.Outboxes.ErrorOf(ctx, scan.Table, msg)
		}
		r.Steps = append(r.Steps, messageStep(OutboxMessage{Outbox: name, Message: msg}))
	}

	switch {
	case errors.Is(scan.Err, outboxes.ErrNoAccess):
		r.addGap("This database user can't read " + display.Line(name) + ", so its messages aren't shown.")
		return nil
	case scan.Err == nil && !scan.IsComplete && len(scan.Messages) <= maxOpenSteps:
		r.addGap("There was only time to search the first " + display.Plural(scan.Scanned, "message") +
			" in " + display.Line(name) + ".")
	}
	return scan.Err
}

// firstOpen cuts a list that was read with one item to spare.
func firstOpen[T any](r *historyReader, items []T, noun string) []T {
	if len(items) <= maxOpenSteps {
		return items
	}

	r.addGap("Only the first " + display.Count(maxOpenSteps) + " " + noun + " are shown.")
	return items[:maxOpenSteps]
}

// readAwaited adds a step for each handler that reads the topic of a listed event, but has no trace of
// the event. Without it, an order whose handler is paused, hung or far behind would look finished.
func (r *historyReader) readAwaited(ctx context.Context) {
	events := Filter(r.Steps, func(s Step) bool { return s.SubscriberID != "" && s.EventID != "" && s.Topic != "" })
	if len(events) == 0 {
		return
	}

	seen := make(map[idempotency.Key]bool)
	for _, step := range r.Steps {
		if step.accountsForEvent() {
			seen[step.key()] = true
		}
	}

	missed := make(map[string][]Step) // other handlers' steps, by the subscriber ID that lacks them
	for _, byTopic := range gatherHistory(ctx, r, func(ctx context.Context, s *search.Searcher) (map[string][]string, error) {
		return s.Topics(ctx)
	}) {
		for _, event := range events {
			for _, subscriberID := range byTopic[event.Topic] {
				if key := (idempotency.Key{SubscriberID: subscriberID, EventID: event.EventID}); !seen[key] {
					seen[key] = true
					missed[subscriberID] = append(missed[subscriberID], event)
				}
			}
		}
	}
	if len(missed) == 0 {
		return
	}

	stats := readSection(ctx, r.sectionReader, historySection, r.store.Stats)
	for subscriberID, steps := range missed {
		// Before a handler's oldest claim, either it didn't exist or its claims have expired.
		oldest := StatsOf(stats, subscriberID).Oldest
		r.addAwaited(ctx, subscriberID, Filter(steps, func(s Step) bool { return !s.Time.Before(oldest) }))
	}
}

// addAwaited leaves out the events whose claims are on another page or have no ordering key, and those
// that may be further back in the handler's queue of parked events.
func (r *historyReader) addAwaited(ctx context.Context, subscriberID string, steps []Step) {
	hasLongQueue := r.has(func(s Step) bool { return s.SubscriberID == subscriberID && s.Behind >= maxOpenSteps })
	if hasLongQueue || len(steps) == 0 {
		return
	}

	var eventIDs []string
	for _, step := range steps {
		eventIDs = append(eventIDs, step.EventID)
	}
	claims := readSection(ctx, r.sectionReader, historySection, func(ctx context.Context) ([]*idempotency.Record, error) {
		return backend.Gather(ctx, r.store, backend.AllShards, func(ctx context.Context, db backend.Database) ([]*idempotency.Record, error) {
			return db.Queries.LookupAll(ctx, subscriberID, eventIDs)
		})
	})
	steps = slices.DeleteFunc(steps, func(s Step) bool {
		return slices.ContainsFunc(claims, func(claim *idempotency.Record) bool { return claim.EventID == s.EventID })
	})

	// A skip doesn't know the ordering key of an event that no handler has recorded yet.
	for _, claim := range claims {
		if claim.OrderingKey == "" && ClaimOutcome(claim.Topic) == "skipped" {
			r.Steps = append(r.Steps, claimStep(search.Claim{Key: claim.Key, Topic: claim.Topic, ClaimedAt: claim.ClaimedAt}))
		}
	}

	isPaused := len(steps) > 0 && len(r.readPauses(ctx, subscriberID)) > 0
	for _, step := range steps {
		r.Steps = append(r.Steps, awaitedStep(subscriberID, step, isPaused))
	}
}
