package operator

import (
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const incompleteHeadline = "This page is incomplete"

// cliHeadline returns the first line of the status command. Scripts match its wording.
func (s *status) cliHeadline() string {
	if headline := s.problemHeadline(); headline != "" {
		return headline
	}
	return "Nothing here needs you"
}

// PageHeadline returns the heading of the web UI's overview. It never says that all is well,
// because the database can't show that.
func (s *status) PageHeadline() string {
	if headline := s.problemHeadline(); headline != "" {
		return headline
	}

	quiet := s.Quiet()
	switch {
	case len(quiet) > 0:
		return display.Plural(len(quiet), "handler") + " went quiet"
	case s.FlowError != "":
		return incompleteHeadline
	case len(s.Pauses) > 0:
		return "Somebody has paused " + display.Plural(len(s.Pauses), "handler")
	case len(s.FinalFailures) > 0:
		return "An event failed for good " + display.Ago(s.FinalFailures[0].ChangedAt)
	case !s.hasFailureLog || s.isParkingDenied:
		return "This page has no problem to list"
	default:
		return "No event is parked or has failed"
	}
}

// problemHeadline says how much needs attention. It returns "" if the lists are both complete and
// empty.
func (s *status) problemHeadline() string {
	problems := s.countProblems()
	parkedEvents := s.countParked()
	isIncomplete := s.isTruncated || len(s.Missing) > 0 || len(s.Dropped) > 0 || s.hasForbiddenOutbox ||
		slices.ContainsFunc(s.Outboxes, outbox.hasUnreadableDelayed)

	switch {
	case problems > 0 && isIncomplete:
		return "At least " + thingsNeedYou(problems)
	case problems > 0:
		return thingsNeedYou(problems)
	case isIncomplete:
		return incompleteHeadline
	case parkedEvents > 0:
		return display.Plural(parkedEvents, "parked event") + " will be retried"
	default:
		return ""
	}
}

// countProblems counts the things that won't resolve on their own.
func (s *status) countProblems() int {
	count := len(s.uncertainCalls) + len(s.failed) + len(s.unpublished) + len(s.Dropped)
	count += len(filter(s.Outboxes, outbox.needsAttention))

	for _, stats := range s.parkingStats {
		switch {
		case !stats.IsServed:
			// No instance is running to retry any of these events.
			count += int(stats.Events)
		case stats.IsFull:
			// Full parking is a problem even if no event is stuck.
			count += max(int(stats.Stuck), 1)
		default:
			count += int(stats.Stuck)
		}
	}

	for _, paused := range s.Pauses {
		if paused.isBeingIgnored() || paused.isLong() {
			count++
		}
	}
	return count
}

func (s *status) countParked() int {
	count := 0
	for _, stats := range s.parkingStats {
		count += int(stats.Events)
	}
	return count
}

func thingsNeedYou(count int) string {
	if count == 1 {
		return "1 thing needs you"
	}
	return display.Count(int64(count)) + " things need you"
}

// Quiet returns the handlers that were busy and have gone quiet.
func (s *status) Quiet() []subscriber {
	return filter(s.Subscribers, func(sub subscriber) bool { return sub.IsQuiet })
}

// LastEvent says when any handler last processed an event.
func (s *status) LastEvent() string {
	if s.FlowError != "" {
		return "It is not known whether events are flowing: " + display.Line(s.FlowError) + "."
	}

	var last time.Time
	for _, sub := range s.Subscribers {
		if sub.LastProcessed.After(last) {
			last = sub.LastProcessed
		}
	}

	if last.IsZero() {
		return "No processed event is on record."
	}
	return "The last event was processed " + display.Ago(last) + "."
}

// Limitations tells the user which problems the overview can't show.
func (s *status) Limitations() string {
	var text string
	if s.hasForbiddenOutbox {
		text += "This database role may not read an outbox, so messages may wait there unseen; " +
			"grant SELECT on its table. "
	}

	unlisted := "Events that failed, or that are held,"
	if s.hasFailureLog {
		unlisted = "Held events"
	}
	text += "An event is held in memory while it waits for the database, " +
		"a lock, a hanging handler or a corrected setting. "
	text += unlisted + " are not listed here, because they are not in the database. Your alerts and the log name them."

	// This is a footnote rather than a warning, because services that don't use parking get it too.
	if s.isParkingDenied {
		text += " This database user cannot see parked events; if you use parking, grant access to its tables."
	}
	return text
}
