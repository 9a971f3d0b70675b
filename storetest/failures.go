package storetest

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// testFailures needs an [idempotency.Operator] that is an [idempotency.FailureLog].
func testFailures(t *testing.T, s *suite, o idempotency.Operator) {
	log, ok := o.(idempotency.FailureLog)
	if !ok {
		t.Skip("the store does not implement idempotency.FailureLog")
	}
	fail := func(c idempotency.Claim, outcome idempotency.Outcome, text string) {
		t.Helper()
		require.NoError(t, log.SaveFailure(bounded(t), idempotency.FailedEvent{Key: c.Key, Topic: "orders", Outcome: outcome, Error: text}))
	}
	requireFailed := func(eventID string, limit int, texts ...string) []idempotency.FailedEvent {
		t.Helper()
		events, err := log.Failed(bounded(t), eventID, limit)
		require.NoError(t, err)
		require.Len(t, events, len(texts))
		for i, text := range texts {
			require.Equal(t, text, events[i].Error)
			require.NotZero(t, events[i].FailedAt)
		}
		return events
	}

	fail(claimOf("1"), idempotency.Failed, "out of paper")
	fail(billing("1"), idempotency.Failed, "no such card")
	fail(claimOf(""), idempotency.Refused, "event ID is missing")
	fail(claimOf("1"), idempotency.Failed, "it's \\ still ü")

	requireFailed("", 10, "it's \\ still ü", "event ID is missing", "no such card")
	requireFailed("", 1, "it's \\ still ü")
	again := requireFailed("1", 10, "it's \\ still ü", "no such card")[0]
	again.FailedAt = again.FailedAt.UTC()
	require.Equal(t, idempotency.FailedEvent{
		Key: claimOf("1").Key, Topic: "orders", Outcome: idempotency.Failed, Error: "it's \\ still ü", FailedAt: again.FailedAt, Times: 2,
	}, again)

	// Events that are processed after all no longer count. A conflict does, because it is about another event.
	s.process(t, claimOf("1"))
	requireFailed("1", 10, "no such card")
	fail(claimOf("1"), idempotency.Conflict, "other content")
	requireFailed("1", 10, "other content", "no such card")
	_, err := o.Forget(bounded(t), claimOf("1").Key)
	require.NoError(t, err)
	requireFailed("1", 10, "no such card")

	existed, err := log.ForgetFailure(bounded(t), billing("1").Key)
	require.NoError(t, err)
	require.True(t, existed)
	existed, err = log.ForgetFailure(bounded(t), billing("1").Key)
	require.NoError(t, err)
	require.False(t, existed)
	requireFailed("", 10, "event ID is missing")
	_, err = o.Purge(bounded(t), claimOf("").SubscriberID, tooOld)
	require.NoError(t, err)
	requireFailed("", 10, "event ID is missing")
	_, err = o.Purge(bounded(t), claimOf("").SubscriberID, anyAge)
	require.NoError(t, err)
	requireFailed("", 10)
}
