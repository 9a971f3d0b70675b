package operator

import (
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
)

// relatedFilter selects the problems that mention a search text. It leaves out those whose ID is
// exactly the text, because the search already shows them in detail.
type relatedFilter struct {
	text string
}

func (r relatedFilter) matchesCall(c call) bool {
	return r.matches(c.String())
}

// matchesFailure also accepts the full ID of the failure's group.
func (r relatedFilter) matchesFailure(f failure) bool {
	return f.Group == r.text || r.matches(f.EventID, f.SubscriberID, f.Error)
}

func (r relatedFilter) matchesFinalFailure(f finalFailure) bool {
	return r.matches(f.EventID, f.SubscriberID, f.Position)
}

func (r relatedFilter) matchesUnpublished(e idempotency.UnpublishedEvent) bool {
	return r.matches(e.EventID, e.SubscriberID)
}

// matchesOutbox reports whether the outbox's first message has the text in its ID. An exact match
// counts too, since nothing else in the result shows that message.
func (r relatedFilter) matchesOutbox(o outbox) bool {
	return r.text != "" && o.First != nil && strings.Contains(o.First.ID(), r.text)
}

func (r relatedFilter) matches(id string, otherFields ...string) bool {
	if r.text == "" || id == r.text {
		return false
	}

	containsText := func(field string) bool { return strings.Contains(field, r.text) }
	return containsText(id) || slices.ContainsFunc(otherFields, containsText)
}
