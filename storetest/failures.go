package storetest

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// testFailures follows failed events through an [idempotency.FailureLog], from being saved to being
// removed.
func testFailures(t *testing.T, s *suite, operator idempotency.Operator) {
	store, ok := operator.(idempotency.FailureLog)
	if !ok {
		t.Skip("the store does not implement idempotency.FailureLog")
	}
	log := failureLog{FailureLog: store}

	const (
		allEvents = ""
		limit     = 10

		firstError     = "out of paper"
		secondError    = "it's \\ still ü"
		billingError   = "no such card"
		missingIDError = "event ID is missing"
		conflictError  = "other content"
	)
	shipping := claimOf("1")
	billing := billingClaimOf("1")
	withoutID := claimOf("")

	log.save(t, shipping.Key, idempotency.Failed, firstError)
	log.save(t, billing.Key, idempotency.Failed, billingError)
	log.save(t, withoutID.Key, idempotency.Refused, missingIDError)
	log.save(t, shipping.Key, idempotency.Failed, secondError)

	// The most recent failure is listed first.
	log.requireErrors(t, allEvents, limit, secondError, missingIDError, billingError)
	log.requireErrors(t, allEvents, 1, secondError)

	// An event that failed twice has a single entry with the latest error.
	events := log.requireErrors(t, "1", limit, secondError, billingError)
	repeated := events[0]
	require.Equal(t, idempotency.FailedEvent{
		Key:      shipping.Key,
		Topic:    "orders",
		Outcome:  idempotency.Failed,
		Error:    secondError,
		FailedAt: repeated.FailedAt,
		Times:    2,
	}, repeated)

	// An event is no longer listed once it has been processed.
	s.process(t, shipping)
	log.requireErrors(t, "1", limit, billingError)

	// A conflict is listed despite the claim, because it's a different event with the same ID.
	// Forgetting the claim removes it.
	log.save(t, shipping.Key, idempotency.Conflict, conflictError)
	log.requireErrors(t, "1", limit, conflictError, billingError)
	_, err := operator.Forget(timeoutCtx(t), shipping.Key)
	require.NoError(t, err)
	log.requireErrors(t, "1", limit, billingError)

	// ForgetFailure removes an entry and reports whether it existed.
	require.True(t, log.forget(t, billing.Key))
	require.False(t, log.forget(t, billing.Key))
	log.requireErrors(t, allEvents, limit, missingIDError)

	// Purge removes an entry only if it's old enough.
	_, err = operator.Purge(timeoutCtx(t), withoutID.SubscriberID, unreachedAge)
	require.NoError(t, err)
	log.requireErrors(t, allEvents, limit, missingIDError)
	_, err = operator.Purge(timeoutCtx(t), withoutID.SubscriberID, anyAge)
	require.NoError(t, err)
	log.requireErrors(t, allEvents, limit)
}

// failureLog adds test helpers to an [idempotency.FailureLog].
type failureLog struct {
	idempotency.FailureLog
}

func (l failureLog) save(t *testing.T, key idempotency.Key, outcome idempotency.Outcome, errorText string) {
	t.Helper()

	event := idempotency.FailedEvent{Key: key, Topic: "orders", Outcome: outcome, Error: errorText}
	require.NoError(t, l.SaveFailure(timeoutCtx(t), event))

	// Failures are listed by their time, which SQLite stores in milliseconds.
	time.Sleep(2 * time.Millisecond) //nolint:forbidigo // The passing of time is the condition.
}

// forget removes an event's entry, and reports whether it existed.
func (l failureLog) forget(t *testing.T, key idempotency.Key) bool {
	t.Helper()

	existed, err := l.ForgetFailure(timeoutCtx(t), key)
	require.NoError(t, err)
	return existed
}

// requireErrors lists the failed events, checks that they have exactly the given errors in order,
// and returns them.
func (l failureLog) requireErrors(t *testing.T, eventID string, limit int, want ...string) []idempotency.FailedEvent {
	t.Helper()

	events, err := l.Failed(timeoutCtx(t), eventID, limit)
	require.NoError(t, err)

	require.Len(t, events, len(want))
	for i, errorText := range want {
		require.Equal(t, errorText, events[i].Error)
		require.NotZero(t, events[i].FailedAt)
	}
	return events
}
