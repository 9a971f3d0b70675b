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
var operatorTests = []test{
	{"Lookup", withOperator(testLookup)},
	{"Find", withOperator(testFind)},
	{"Activity", withOperator(testActivity)},
	{"Forget", withOperator(testForget)},
	{"Unpublished", withOperator(testUnpublished)},
	{"Stats", withOperator(testStats)},
	{"Failures", withOperator(testFailures)},
	{"PurgeKeepsOtherSubscribersAndUnpublishedEvents", withOperator(testPurge)},
	{"PurgeWhileClaiming", withOperator(testPurgeWhileClaiming)},
}

func withOperator(run func(t *testing.T, s *suite, o idempotency.Operator)) func(t *testing.T, s *suite) {
	return func(t *testing.T, s *suite) {
		o, ok := s.Store.(idempotency.Operator)
		if !ok {
			t.Skip("the store does not implement idempotency.Operator")
		}
		run(t, s, o)
	}
}

// Ages for which all claims of a test are old enough, or none.
const (
	anyAge = -time.Hour
	tooOld = time.Hour
)

func billing(eventID string) idempotency.Claim {
	return idempotency.Claim{Key: idempotency.Key{SubscriberID: "billing", EventID: eventID}, Topic: "orders"}
}

func testLookup(t *testing.T, s *suite, o idempotency.Operator) {
	c := claimOf("1")
	c.Fingerprint = []byte{1, 2}
	record, err := o.Lookup(bounded(t), c.Key)
	require.NoError(t, err)
	require.Nil(t, record)
	s.process(t, c, newMessages(2)...)

	record, err = o.Lookup(bounded(t), c.Key)

	require.NoError(t, err)
	require.Equal(t, c, record.Claim)
	require.WithinDuration(t, time.Now(), record.ClaimedAt, time.Minute)
	requireSame(t, newMessages(2), record.Produced)
}

func testForget(t *testing.T, s *suite, o idempotency.Operator) {
	s.process(t, claimOf("1"), newMessages(2)...)
	s.process(t, claimOf("2"), newMessages(2)...)

	for _, want := range []bool{true, false} {
		existed, err := o.Forget(bounded(t), claimOf("1").Key)
		require.NoError(t, err)
		require.Equal(t, want, existed)
	}

	s.process(t, claimOf("1"), newMessages(1)...)
	require.Len(t, s.requireDuplicate(t, claimOf("1")).Produced, 1)
	require.Len(t, s.requireDuplicate(t, claimOf("2")).Produced, 2, "of another event")
	s.requireEffects(t, "1", "1", "2")
}

func testUnpublished(t *testing.T, s *suite, o idempotency.Operator) {
	s.process(t, billing("1"), newMessages(3)...)
	s.process(t, billing("2"))
	first := s.requireDuplicate(t, billing("1")).ClaimedAt
	s.process(t, claimOf("1"), newMessages(1)...)
	// A coarse clock needs a moment to advance.
	for !s.requireDuplicate(t, claimOf("1")).ClaimedAt.After(first) {
		_, err := o.Forget(bounded(t), claimOf("1").Key)
		require.NoError(t, err)
		s.process(t, claimOf("1"), newMessages(1)...)
	}
	list := func(subscriberID string, olderThan time.Duration, limit int) (found []string) {
		events, err := o.Unpublished(bounded(t), subscriberID, olderThan, limit)
		require.NoError(t, err)
		for _, e := range events {
			require.Equal(t, "orders", e.Topic)
			require.WithinDuration(t, time.Now(), e.ClaimedAt, time.Minute)
			found = append(found, fmt.Sprintf("%s: %d", e.Key, e.Messages))
		}
		return found
	}

	require.Equal(t, []string{"billing/1: 3", "shipping/1: 1"}, list("", anyAge, 10))
	require.Equal(t, []string{"billing/1: 3"}, list("", anyAge, 1), "the oldest")
	require.Equal(t, []string{"shipping/1: 1"}, list("shipping", anyAge, 10))
	require.Empty(t, list("", tooOld, 10))
	require.NoError(t, s.Store.DeleteProduced(bounded(t), []idempotency.Key{billing("1").Key}))
	require.Empty(t, list("billing", anyAge, 10))
}

func testStats(t *testing.T, s *suite, o idempotency.Operator) {
	stats, err := o.Stats(bounded(t))
	require.NoError(t, err)
	require.Empty(t, stats)
	s.process(t, claimOf("1"))
	for i := range 3 {
		s.process(t, billing(fmt.Sprint(i)), newMessages(i)...)
	}
	claimedAt := func(c idempotency.Claim) time.Time { return s.requireDuplicate(t, c).ClaimedAt }

	stats, err = o.Stats(bounded(t))

	require.NoError(t, err)
	require.Equal(t, []idempotency.SubscriberStats{
		{
			SubscriberID: "billing", Claims: 3, Oldest: claimedAt(billing("0")), Newest: claimedAt(billing("2")),
			Unpublished: 2, OldestUnpublished: claimedAt(billing("1")),
		},
		{SubscriberID: "shipping", Claims: 1, Oldest: claimedAt(claimOf("1")), Newest: claimedAt(claimOf("1"))},
	}, stats)
}

func testPurge(t *testing.T, s *suite, o idempotency.Operator) {
	s.process(t, billing("1"))
	s.process(t, claimOf("1"))
	s.process(t, claimOf("2"))
	s.process(t, claimOf("unpublished"), newMessages(1)...)
	requirePurged := func(want int64, olderThan time.Duration) {
		t.Helper()
		deleted, err := o.Purge(bounded(t), "shipping", olderThan)
		require.NoError(t, err)
		require.Equal(t, want, deleted)
	}

	requirePurged(0, tooOld)
	requirePurged(2, anyAge)
	requirePurged(0, anyAge)

	s.requireDuplicate(t, billing("1"))
	require.Len(t, s.requireDuplicate(t, claimOf("unpublished")).Produced, 1)
	require.NoError(t, s.requireNew(t, claimOf("1")).Rollback(bounded(t)))
	require.NoError(t, s.Store.DeleteProduced(bounded(t), []idempotency.Key{claimOf("unpublished").Key}))
	requirePurged(1, anyAge)
}

func testPurgeWhileClaiming(t *testing.T, s *suite, o idempotency.Operator) {
	const events = 50
	ctx := bounded(t)
	running, stop := context.WithCancel(ctx)
	purged := make(chan error, 1)
	go func() {
		var err error
		for err == nil && running.Err() == nil {
			_, err = o.Purge(ctx, "billing", anyAge)
		}
		purged <- err
	}()

	for i := range events {
		s.process(t, billing(fmt.Sprint(i)))
		s.process(t, claimOf(fmt.Sprint(i)))
	}
	stop()

	require.NoError(t, <-purged)
	for i := range events {
		s.requireDuplicate(t, claimOf(fmt.Sprint(i)))
	}
}
