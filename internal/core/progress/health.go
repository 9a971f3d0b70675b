package progress

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Health is documented in the root package.
func (h *Holds) Health() error {
	now := time.Now()
	held := h.current(now)
	if len(held) == 0 {
		return nil
	}
	slices.SortFunc(held, func(a, b hold) int {
		return cmp.Or(cmp.Compare(a.handler, b.handler), cmp.Compare(a.reason, b.reason), b.notedAt.Compare(a.notedAt), cmp.Compare(a.eventID, b.eventID))
	})
	causes := make([]error, len(held))
	for i, e := range held {
		causes[i] = e.err
	}
	var lines []string
	for len(held) > 0 && len(lines) < limits.MaxHealthLines {
		n := 1
		for n < len(held) && held[n].handler == held[0].handler && held[n].reason == held[0].reason {
			n++
		}
		lines, held = append(lines, describe(held[:n], now)), held[n:]
	}
	if len(held) > 0 {
		lines = append(lines, "idempotency: this list leaves out "+countMessages(held))
	}
	return &heldError{strings.Join(lines, "\n"), causes}
}

// describe returns the line for events with one handler and one reason. The first event has the latest error.
func describe(held []hold, now time.Time) string {
	who := "a handler"
	if name := held[0].handler; name != "" {
		who = fmt.Sprintf("handler %.*q", limits.MaxSubscriberIDLength, name)
	}
	since := slices.MinFunc(held, func(a, b hold) int { return a.since.Compare(b.since) }).since
	// The errors of pgx and of panics have several lines.
	cause := strings.Join(strings.Fields(fault.Shorten(held[0].err).Error()), " ")
	return fmt.Sprintf("idempotency: %s holds %s since %s (%v), waiting for %s; last error: %s",
		who, countMessages(held), since.UTC().Format(time.RFC3339), now.Sub(since).Truncate(time.Second), held[0].reason, cause)
}

// countMessages counts the copies of an event once, as package metrics does. Messages without an event ID share a hold, but are not copies.
func countMessages(held []hold) string {
	n := len(held)
	for _, e := range held {
		if e.eventID == "" {
			n += e.holders - 1
		}
	}
	if n == 1 {
		return "1 message"
	}
	return fmt.Sprintf("%d messages", n)
}

// heldError wraps more causes than its text shows.
type heldError struct {
	text   string
	causes []error
}

// Error implements error.
func (e *heldError) Error() string { return e.text }

// Unwrap returns the last error of each held event.
func (e *heldError) Unwrap() []error { return e.causes }
