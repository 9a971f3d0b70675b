package report

import (
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// CLIHeadline returns the first line of the status command. Scripts match its wording.
func (s *Status) CLIHeadline() string {
	if headline := s.problemHeadline(s.Problems(), "thing needs you", "things need you"); headline != "" {
		return headline
	}
	return "Nothing here needs you"
}

// PageHeadline returns the heading of the web UI's overview. It never says that all is well,
// because the database can't show that.
func (s *Status) PageHeadline() string {
	if s.IsUnreachable {
		return "The database is unreachable"
	}

	quiet := s.Quiet()
	problems := s.Problems()
	hasOtherProblems := slices.ContainsFunc(problems, func(p Problem) bool { return p.Kind != problemQuiet })
	if len(quiet) > 0 && !hasOtherProblems && !s.IsIncomplete() {
		return display.Plural(len(quiet), "handler") + " went quiet"
	}
	if headline := s.problemHeadline(problems, "problem needs attention", "problems need attention"); headline != "" {
		return headline
	}

	switch {
	case len(s.Pauses) > 0:
		return "Someone has paused " + display.Plural(len(s.Pauses), "handler")
	case len(s.FinalFailures) > 0 || !s.hasFailureLog || s.isParkingDenied:
		return "No problems to show"
	default:
		return "No failed or parked events"
	}
}

// problemHeadline says how much needs attention. It returns "" if the lists are both complete and
// empty. singular or plural follows the number of problems.
func (s *Status) problemHeadline(list problemList, singular, plural string) string {
	problems := list.total()
	parkedEvents := s.countParked()
	isIncomplete := s.IsIncomplete()

	described := display.Count(int64(problems)) + " " + plural
	if problems == 1 {
		described = "1 " + singular
	}

	switch {
	case problems > 0 && isIncomplete:
		return "At least " + described
	case problems > 0:
		return described
	case isIncomplete:
		return "This page is incomplete"
	case parkedEvents > 0:
		return display.Plural(parkedEvents, "parked event") + " will be retried"
	default:
		return ""
	}
}

// IsIncomplete reports whether there may be more problems than the overview could count.
func (s *Status) IsIncomplete() bool {
	return s.isTruncated || len(s.Missing) > 0 || len(s.Dropped) > 0 || s.HasForbiddenOutbox ||
		s.FlowError != "" || s.RateError != "" ||
		slices.ContainsFunc(s.Outboxes, Outbox.isPartlyUnreadable) ||
		slices.ContainsFunc(s.Floods, func(f Flood) bool { return f.IsTruncated })
}

func (s *Status) countParked() int {
	count := 0
	for _, stats := range s.ParkingStats {
		count += int(stats.Events)
	}
	return count
}

// Quiet returns the handlers that were busy and have gone quiet.
func (s *Status) Quiet() []Subscriber {
	return Filter(s.Subscribers, func(sub Subscriber) bool { return sub.IsQuiet })
}

// LastEvent says when any handler last processed an event.
func (s *Status) LastEvent() string {
	if s.IsUnreachable {
		return "Couldn't check whether events are being processed."
	}
	if s.FlowError != "" {
		return "Couldn't check whether events are being processed: " + display.Prose(s.FlowError) + "."
	}

	var last time.Time
	for _, sub := range s.Subscribers {
		if sub.LastProcessed.After(last) {
			last = sub.LastProcessed
		}
	}

	text := "No processed events were found."
	if !last.IsZero() {
		text = "The last event was processed " + display.Ago(last) + "."
	}
	if s.RateError != "" {
		text += " Couldn't check whether many events are failing: " + display.Prose(s.RateError) + "."
	}
	return text
}

// Limitations tells the user which problems the overview can't show.
func (s *Status) Limitations() string {
	var text string
	if s.HasForbiddenOutbox {
		text += "This database user can't read one of the outboxes, so stuck messages may be missing from this list. " +
			"Grant the user SELECT on the outbox table. "
	}

	if !s.hasFailureLog {
		text += "Failed events aren't listed, because this store doesn't record them, so check your logs. "
	}
	text += "Events that are held in a consumer's memory, for example during a database outage " +
		"or while a handler hangs, only show up in your alerts and logs."

	// This is a footnote rather than a warning, because services that don't use parking get it too.
	if s.isParkingDenied {
		text += " This database user can't see parked events, so if you use parking, " +
			"grant it access to the parking tables."
	}
	return text
}
