package storetest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// operatorTests run if the store implements [idempotency.Operator].
var operatorTests = []testCase{
	{name: "Lookup", run: withOperator(testLookup)},
	{name: "Find", run: withOperator(testFind)},
	{name: "Activity", run: withOperator(testActivity)},
	{name: "Forget", run: withOperator(testForget)},
	{name: "Unpublished", run: withOperator(testUnpublished)},
	{name: "Stats", run: withOperator(testStats)},
	{name: "Failures", run: withOperator(testFailures)},
	{name: "PurgeKeepsOtherSubscribersAndUnpublishedEvents", run: withOperator(testPurge)},
	{name: "PurgeWhileClaiming", run: withOperator(testPurgeWhileClaiming)},
}

// withOperator adapts a test that needs an [idempotency.Operator], and skips it if the store isn't
// one.
func withOperator(run func(t *testing.T, s *suite, operator idempotency.Operator)) testFunc {
	return func(t *testing.T, s *suite) {
		operator, ok := s.Store.(idempotency.Operator)
		if !ok {
			t.Skip("the store does not implement idempotency.Operator")
		}
		run(t, s, operator)
	}
}

func testLookup(t *testing.T, s *suite, operator idempotency.Operator) {
	claim := claimOf("1")
	claim.Fingerprint = []byte{1, 2}

	record, err := operator.Lookup(timeoutCtx(t), claim.Key)
	require.NoError(t, err)
	require.Nil(t, record)

	s.process(t, claim, newMessages(2)...)

	record, err = operator.Lookup(timeoutCtx(t), claim.Key)

	require.NoError(t, err)
	require.NotNil(t, record)
	require.Equal(t, claim, record.Claim)
	require.WithinDuration(t, time.Now(), record.ClaimedAt, time.Minute)
	requireSameMessages(t, newMessages(2), record.Produced)
}

func testFind(t *testing.T, s *suite, operator idempotency.Operator) {
	s.process(t, claimOf("1"), newMessages(2)...)
	s.process(t, billingClaimOf("1"))
	s.process(t, billingClaimOf("2"))

	records, err := operator.Find(timeoutCtx(t), "1")

	require.NoError(t, err)
	require.Len(t, records, 2)
	require.Equal(t, billingClaimOf("1"), records[0].Claim)
	require.Equal(t, claimOf("1"), records[1].Claim)
	requireSameMessages(t, newMessages(2), records[1].Produced)

	for _, unknown := range []string{"3", "", "1\x00", "\xff", " 1"} {
		records, err = operator.Find(timeoutCtx(t), unknown)
		require.NoError(t, err)
		require.Empty(t, records)
	}
}

func testActivity(t *testing.T, s *suite, operator idempotency.Operator) {
	s.process(t, billingClaimOf("1"))
	for i := range 3 {
		s.process(t, claimOf(fmt.Sprint(i)))
	}

	shipping, err := operator.Activity(timeoutCtx(t), "shipping", time.Hour, 4)
	require.NoError(t, err)
	unknown, err := operator.Activity(timeoutCtx(t), "unknown", time.Hour, 4)
	require.NoError(t, err)

	require.Equal(t, []int64{0, 0, 0, 3}, shipping)
	require.Equal(t, []int64{0, 0, 0, 0}, unknown)
}

func testForget(t *testing.T, s *suite, operator idempotency.Operator) {
	s.process(t, claimOf("1"), newMessages(2)...)
	s.process(t, claimOf("2"), newMessages(2)...)

	for _, want := range []bool{true, false} {
		existed, err := operator.Forget(timeoutCtx(t), claimOf("1").Key)
		require.NoError(t, err)
		require.Equal(t, want, existed)
	}

	s.process(t, claimOf("1"), newMessages(1)...)
	require.Len(t, s.requireDuplicate(t, claimOf("1")).Produced, 1)
	require.Len(t, s.requireDuplicate(t, claimOf("2")).Produced, 2, "Forget must not delete another event's messages")
	s.requireEffects(t, "1", "1", "2")
}

func testUnpublished(t *testing.T, s *suite, operator idempotency.Operator) {
	s.process(t, billingClaimOf("1"), newMessages(3)...)
	s.process(t, billingClaimOf("2"))
	first := s.requireDuplicate(t, billingClaimOf("1")).ClaimedAt

	// The next claim has to be strictly newer, so redo it until even a coarse clock has advanced.
	s.process(t, claimOf("1"), newMessages(1)...)
	for !s.requireDuplicate(t, claimOf("1")).ClaimedAt.After(first) {
		_, err := operator.Forget(timeoutCtx(t), claimOf("1").Key)
		require.NoError(t, err)
		s.process(t, claimOf("1"), newMessages(1)...)
	}

	list := func(subscriberID string, olderThan time.Duration, limit int) []string {
		t.Helper()
		events, err := operator.Unpublished(timeoutCtx(t), subscriberID, olderThan, limit)
		require.NoError(t, err)

		var found []string
		for _, e := range events {
			require.Equal(t, "orders", e.Topic)
			require.WithinDuration(t, time.Now(), e.ClaimedAt, time.Minute)
			found = append(found, fmt.Sprintf("%s: %d", e.Key, e.Messages))
		}
		return found
	}

	require.Equal(t, []string{"billing/1: 3", "shipping/1: 1"}, list("", anyAge, 10))
	require.Equal(t, []string{"billing/1: 3"}, list("", anyAge, 1), "Unpublished must return the oldest events first")
	require.Equal(t, []string{"shipping/1: 1"}, list("shipping", anyAge, 10))
	require.Empty(t, list("", unreachedAge, 10))

	require.NoError(t, s.Store.DeleteProduced(timeoutCtx(t), []idempotency.Key{billingClaimOf("1").Key}))
	require.Empty(t, list("billing", anyAge, 10))
}

func testStats(t *testing.T, s *suite, operator idempotency.Operator) {
	stats, err := operator.Stats(timeoutCtx(t))
	require.NoError(t, err)
	require.Empty(t, stats)

	s.process(t, claimOf("1"))
	for i := range 3 {
		s.process(t, billingClaimOf(fmt.Sprint(i)), newMessages(i)...)
	}
	claimedAt := func(claim idempotency.Claim) time.Time {
		return s.requireDuplicate(t, claim).ClaimedAt
	}

	stats, err = operator.Stats(timeoutCtx(t))

	require.NoError(t, err)
	require.Equal(t, []idempotency.SubscriberStats{
		{
			SubscriberID:      "billing",
			Claims:            3,
			Oldest:            claimedAt(billingClaimOf("0")),
			Newest:            claimedAt(billingClaimOf("2")),
			Unpublished:       2,
			OldestUnpublished: claimedAt(billingClaimOf("1")),
		},
		{
			SubscriberID: "shipping",
			Claims:       1,
			Oldest:       claimedAt(claimOf("1")),
			Newest:       claimedAt(claimOf("1")),
		},
	}, stats)
}

func testPurge(t *testing.T, s *suite, operator idempotency.Operator) {
	s.process(t, billingClaimOf("1"))
	s.process(t, claimOf("1"))
	s.process(t, claimOf("2"))
	s.process(t, claimOf("unpublished"), newMessages(1)...)

	requirePurged := func(want int64, olderThan time.Duration) {
		t.Helper()
		deleted, err := operator.Purge(timeoutCtx(t), "shipping", olderThan)
		require.NoError(t, err)
		require.Equal(t, want, deleted)
	}

	requirePurged(0, unreachedAge)
	requirePurged(2, anyAge)
	requirePurged(0, anyAge)

	s.requireDuplicate(t, billingClaimOf("1"))
	require.Len(t, s.requireDuplicate(t, claimOf("unpublished")).Produced, 1)
	require.NoError(t, s.requireNew(t, claimOf("1")).Rollback(timeoutCtx(t)))

	// Once its messages have been published, the remaining claim can be purged too.
	require.NoError(t, s.Store.DeleteProduced(timeoutCtx(t), []idempotency.Key{claimOf("unpublished").Key}))
	requirePurged(1, anyAge)
}

func testPurgeWhileClaiming(t *testing.T, s *suite, operator idempotency.Operator) {
	const events = 50
	ctx := timeoutCtx(t)

	// Purge uses ctx rather than running, so that stopping the loop doesn't fail the last call.
	running, stop := context.WithCancel(ctx)
	purgeErr := make(chan error, 1)
	go func() {
		for running.Err() == nil {
			if _, err := operator.Purge(ctx, "billing", anyAge); err != nil {
				purgeErr <- err
				return
			}
		}
		purgeErr <- nil
	}()

	for i := range events {
		s.process(t, billingClaimOf(fmt.Sprint(i)))
		s.process(t, claimOf(fmt.Sprint(i)))
	}
	stop()

	require.NoError(t, <-purgeErr)
	for i := range events {
		s.requireDuplicate(t, claimOf(fmt.Sprint(i)))
	}
}
