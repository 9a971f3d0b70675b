package failurelog

import "github.com/watermill-idempotency/idempotency"

// All stores and the operator page must agree on what a full list looks like.
const (
	// Max is the number of entries that a subscriber keeps, including that of [Overflow].
	Max = 1000

	// OverflowID takes the place of an event ID in the entry of [Overflow]. It is a stored format.
	OverflowID = "idempotency: older failures"
)

// Overflow returns the entry that a store saves once for each failure that it drops, so its Times counts them. It is a conflict,
// because no claim hides those.
func Overflow(subscriberID string) idempotency.FailedEvent {
	return idempotency.FailedEvent{
		Key:     idempotency.Key{SubscriberID: subscriberID, EventID: OverflowID},
		Outcome: idempotency.Conflict,
		Error:   "more events failed than this list keeps; look for them in the dead-letter queue",
	}
}
