package web

import (
	"cmp"
	"context"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/change"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// The web UI has no sessions, so the outcome of a change travels in the URL that the browser is
// redirected to. [resultQuery] writes these parameters, and [readNotice] reads them.
const (
	paramDone         = "done"          // The name of the action.
	paramUnverified   = "unverified"    // Present if the IDs may be mistyped.
	paramEvents       = "events"        // The number of events that a bulk action changed.
	paramSubscriber   = "subscriber"    // The subscriber ID of the retried events.
	paramAttempts     = "attempts"      // How often that event had failed before the retry.
	paramSince        = "since"         // The database's time just before a bulk retry.
	paramNext         = "next"          // The number of the event that's next in line after a retried one.
	paramNextAttempts = "next_attempts" // How often that event had failed before the retry.
	paramAside        = "aside"         // The table to which the message with paramNumber was moved.
	paramRepeated     = "repeated"      // Present if the form was submitted more than once.
)

// withoutNotice returns a copy of query that selects the same page, but no notice.
func withoutNotice(query url.Values) url.Values {
	query = maps.Clone(query)
	for _, name := range []string{paramDone, paramUnverified, paramAttempts, paramSince, paramRepeated} {
		query.Del(name)
	}
	return query
}

// resultQuery returns the query of the page to show after a change.
func resultQuery(done *change.Change) url.Values {
	// An overflow entry isn't an event, so it has no page and the usual notice doesn't fit.
	if done.Failure != nil && done.Failure.IsOverflow() {
		return nil
	}

	query := targetPageQuery(done)
	query.Set(paramDone, done.ActionName)
	if done.MayBeMistyped {
		query.Set(paramUnverified, "1")
	}
	if done.IsBulk() {
		query.Set(paramEvents, strconv.FormatInt(done.Execution.Events, 10))
	}

	switch {
	case done.StartedSingleRetry():
		query.Set(paramOwner, done.Parked.Name)
		query.Set(paramParked, done.ID)
		query.Set(paramSubscriber, done.Parked.SubscriberID)
		query.Set(paramAttempts, strconv.Itoa(done.Parked.Attempts))
		if next := nextInLine(done.Parked); next != nil {
			query.Set(paramNext, strconv.FormatInt(next.ID, 10))
			query.Set(paramNextAttempts, strconv.Itoa(next.Attempts))
		}
	case done.ActionName == change.SetAsideName:
		query.Set(paramAside, done.Owner+migrations.AsideSuffix)
		query.Set(paramNumber, done.ID)
	case done.StartedBulkRetry():
		query.Set(paramOwner, done.Owner)
		query.Set(paramSubscriber, done.Execution.SubscriberID)
		query.Set(paramSince, strconv.FormatInt(done.Execution.RetryStartMicros, 10))
	}
	return query
}

// nextInLine returns the event that runs after a retried one, or nil. An event can be retried while
// another is ahead of it only by overtaking that one.
func nextInLine(event *report.ParkedEvent) *report.ParkedEvent {
	if event.Ahead == nil && len(event.Next) > 0 {
		return &event.Next[0]
	}
	return event.Ahead
}

// targetPageQuery selects the page on which the effect of a change is visible.
func targetPageQuery(done *change.Change) url.Values {
	switch {
	case done.ActionName == change.ResendName:
		// The page of the old number follows the message, and shows whether the broker accepts it.
		return url.Values{paramOutbox: {done.Owner}, paramNumber: {done.ID}}
	case done.IsBulk(), done.OutboxMessage != nil, done.IsHandler:
		// The overview shows whether the handler or the outbox is making progress.
		return url.Values{}
	case done.Call != nil:
		return url.Values{paramEvent: {done.Call.String()}}
	case done.Parked == nil:
		return url.Values{paramEvent: {done.ID}}
	case done.Parked.EventID == "":
		return url.Values{paramParked: {done.ID}}
	default:
		return url.Values{paramEvent: {done.Parked.EventID}}
	}
}

// notice is the message at the top of the page that follows a change.
type notice struct {
	text string
	link link

	// isLive is true if the text describes the database's current state.
	isLive bool

	// isRetryPending is true if the notice is about a retry that should finish soon.
	isRetryPending bool

	// isRetryBlocked is true if the retry is waiting for its handler to be started or resumed.
	isRetryBlocked bool
}

// readNotice returns the zero value unless the query comes from [resultQuery].
func readNotice(ctx context.Context, store backend.Reader, query url.Values) notice {
	n := readRetryNotice(ctx, store, query)
	n.isLive = n.text != ""
	if !n.isLive {
		n = successNotice(query)
	}

	if query.Has(paramRepeated) {
		n.text = strings.TrimSpace(n.text + " Your request arrived twice, and was carried out once.")
	}
	return n
}

func successNotice(query url.Values) notice {
	// A missing or unknown name gives the zero action, whose notice is empty.
	act := change.Actions[query.Get(paramDone)]
	if act.Undo != nil && query.Has(paramUnverified) {
		hint := " If you made a typo, undo it by choosing " + act.Undo.Button + " on the mistyped entry, " +
			"not the real one."
		return notice{text: act.Undo.Notice + hint}
	}

	n := notice{text: act.SuccessNotice(backend.ParseNumber(query.Get(paramEvents)))}
	if query.Has(paramAside) {
		page := url.Values{paramOutbox: query[paramAside], paramNumber: query[paramNumber]}
		n.link = link{Text: "View message", URL: "?" + page.Encode()}
	}
	return n
}

// readRetryNotice reports the progress of a retry, which a running instance performs in the
// background. It returns the zero value if the query isn't about a retry.
func readRetryNotice(ctx context.Context, store backend.Reader, query url.Values) notice {
	ctx, cancel := context.WithTimeout(ctx, report.SectionTimeout)
	defer cancel()

	// The rest of the page reads the same tables, and reports any errors.
	progress, _ := backend.QueryParking(store, func(table backend.ParkingTable) (notice, error) {
		switch {
		case query.Has(paramAttempts):
			return readSingleRetry(ctx, store, table, query)
		case query.Has(paramSince):
			return readBulkRetry(ctx, store, table, query)
		default:
			return notice{}, nil
		}
	})
	if !progress.isRetryPending || !query.Has(paramOwner) {
		return progress
	}

	if obstacle := report.RetryObstacle(ctx, store, query.Get(paramOwner)); obstacle != "" {
		return notice{text: progress.text + " " + obstacle, link: progress.link, isRetryBlocked: true}
	}
	return progress
}

// readSingleRetry reports the progress of one event's retry.
func readSingleRetry(
	ctx context.Context, store backend.Reader, table backend.ParkingTable, query url.Values,
) (notice, error) {
	event, err := report.FindParked(ctx, table, backend.ParseNumber(query.Get(paramParked)))
	if err != nil {
		return notice{}, err
	}

	if event != nil {
		hasFailedAgain := int64(event.Attempts) > backend.ParseNumber(query.Get(paramAttempts))
		if hasFailedAgain {
			return notice{text: "The retry failed: " + display.Summary(event.Error)}, nil
		}
		return notice{text: "A retry was requested and hasn't finished yet.", isRetryPending: true}, nil
	}

	// The event has left the parking table, but only its claim proves that it was processed. If the
	// claim can't be read, "no longer parked" is still true, so the error is ignored.
	key := idempotency.Key{SubscriberID: query.Get(paramSubscriber), EventID: query.Get(paramEvent)}
	record, _ := store.Lookup(ctx, key)
	if record == nil || parking.IsDiscarded(record) {
		return notice{text: "The event is no longer parked."}, nil
	}

	finder := report.NewFinder(store, report.FirstPageNumber, report.NoPayload)
	changes := finder.ReadChanges(ctx, key.EventID, key.EventID)
	if failure := report.FinalFailureOf(record, changes); failure != nil {
		const text = "The retry failed permanently, so the event's OnFinalFailure callback ran: "
		return notice{text: text + display.Summary(failure.Position)}, nil
	}
	return readNextInLine(ctx, table, query), nil
}

// readNextInLine reports a retry's success, and whether that has unblocked its ordering key.
func readNextInLine(ctx context.Context, table backend.ParkingTable, query url.Values) notice {
	n := notice{text: "The retry succeeded, and the event has been processed."}
	if !query.Has(paramNext) {
		return n
	}

	// The rest of the page reports an error.
	next, _ := report.FindParked(ctx, table, backend.ParseNumber(query.Get(paramNext)))
	if next == nil {
		return n
	}

	n.text += " The next event with the same ordering key, " + report.EventName(next.EventID) + ", "
	n.link = link{Text: "View event", URL: "?" + url.Values{paramParked: query[paramNext]}.Encode()}
	if int64(next.Attempts) > backend.ParseNumber(query.Get(paramNextAttempts)) {
		n.text += "then failed and is still parked: " + display.Summary(next.Error)
		return n
	}

	n.text += "hasn't finished yet."
	n.isRetryPending = true
	return n
}

// readBulkRetry counts all of the handler's events, even if only one group was retried, because an
// event that fails again may move to another group.
func readBulkRetry(
	ctx context.Context, store backend.Reader, table backend.ParkingTable, query url.Values,
) (notice, error) {
	since := backend.ParseNumber(query.Get(paramSince))
	progress, err := table.Progress(ctx, query.Get(paramOwner), since)
	if err != nil {
		return notice{}, err
	}

	// An event whose OnFinalFailure callback has run leaves the parking table as if it had succeeded.
	subscriberID := cmp.Or(query.Get(paramSubscriber), query.Get(paramOwner))
	final, auditErr := report.CountFinalFailures(ctx, store, subscriberID, time.UnixMicro(since))

	finalText := display.Plural(final, "event") + " failed permanently"
	if final >= report.MaxItems {
		finalText = "at least " + finalText
	}
	parkedText := display.Plural(progress.Failed, "parked event") + " failed"

	const finished = " has finished. Since it started, "
	text := "The retry of " + display.Plural(backend.ParseNumber(query.Get(paramEvents)), "event")
	switch {
	case progress.Due > 0:
		text += " is in progress: " + display.Count(progress.Due) + " to go, " +
			display.Count(progress.Failed+int64(final)) + " failed."
	case progress.Failed > 0 && final > 0:
		text += finished + parkedText + " in this handler, and " + finalText + "; see its audit log."
	case progress.Failed > 0:
		text += finished + parkedText + " in this handler."
	case final > 0:
		text += finished + finalText + " in this handler; see its audit log."
	case auditErr != nil || wasRepairedSince(ctx, store, subscriberID, time.UnixMicro(since)):
		text += " has finished. See the handler's audit log for what became of the events."
	default:
		text += " has finished with no failures."
	}
	return notice{text: text, isRetryPending: progress.Due > 0}, nil
}

// wasRepairedSince reports whether someone has recently dealt with one of a handler's events in
// another way than a bulk retry. That event may have failed again first, which leaves no trace.
func wasRepairedSince(ctx context.Context, store backend.Reader, subscriberID string, since time.Time) bool {
	// The caller has just read the audit log without an error.
	latest, _ := report.ListChanges(ctx, store, subscriberID, time.Time{}, report.PerPage)

	return slices.ContainsFunc(latest, func(record audit.Change) bool {
		isBulkRetry := record.Action == change.RetryGroupName || record.Action == change.RetryAllName
		return record.EventID != "" && !isBulkRetry && record.ChangedAt.After(since)
	})
}
