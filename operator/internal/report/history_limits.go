package report

import (
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

func (r *historyReader) addGap(text string) {
	if !slices.Contains(r.Gaps, text) {
		r.Gaps = append(r.Gaps, text)
	}
}

// limits returns what a history leaves out even if everything could be read.
func (r *historyReader) limits() []string {
	start := "Events from before the service began to use WithOrderingKey."
	if len(r.names) > 0 {
		start = "Events without the metadata " + r.describeNames() + "."
	}

	return []string{
		start,
		"Events and changes whose retention period has ended.",
		"Events that no handler has finished or parked, even if someone has skipped them.",
		"Messages that have already been published.",
		"Whatever other services have done in their own databases.",
	}
}

// describeNames returns a phrase such as "order_id, or from before its recording began at TIME".
func (r *historyReader) describeNames() string {
	var names []string
	latest := r.names[0].Since
	for _, name := range r.names {
		names = append(names, display.Line(name.Name))
		if name.Since.After(latest) {
			latest = name.Since
		}
	}
	return strings.Join(names, " or ") + ", or from before its recording began at " + display.ExactTime(latest)
}

// notFoundText explains a history without steps.
func (r *historyReader) notFoundText() string {
	switch {
	case len(r.missing) > 0:
		return "Some data couldn't be read, so this may be an ordering key whose steps weren't found."
	case len(r.names) == 0:
		return "To search by ordering key, such as an order's number, use WithOrderingKey in the service."
	case !r.History.Before.IsZero():
		return "No step of this ordering key finished before " + display.ExactTime(r.History.Before) + "."
	}

	text := "Nothing is recorded under this ordering key, which doesn't rule out events without the metadata " +
		r.describeNames() + ", events past their retention period, or events in other services' databases."
	return strings.Join(append([]string{text}, r.Gaps...), " ")
}
