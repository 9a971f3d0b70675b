package storetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

var claimTests = []test{
	{"CommitMakesADuplicate", testCommit},
	{"RollbackMakesTheEventNewAgain", testRollback},
	{"EventsAndSubscribersAreIndependent", testIndependence},
	{"KeysAreComparedByteByByte", testKeysAreBytes},
	{"DuplicateReturnsTheFirstFingerprint", testFingerprint},
	{"WaitsForACommit", testWaitForCommit},
	{"WaitsForARollback", testWaitForRollback},
	{"OneOfManyDeliveriesTakesEffect", testManyDeliveries},
	{"ContextEndsTheWait", testContextEndsWait},
	{"ContextDoesNotEndTheTransaction", testContextOutlived},
	{"CancelledContextIsAnError", testCancelledContext},
	{"IdentityIsStable", testIdentity},
}

func testCommit(t *testing.T, s *suite) {
	before := time.Now()
	tx := s.requireNew(t, claimOf("1"))
	require.NotNil(t, tx.Raw())
	s.write(t, tx, "label")
	if !s.OneWriter {
		// The effect must be invisible before the commit.
		s.requireEffects(t)
	}

	require.NoError(t, tx.Commit(bounded(t), nil))

	s.requireEffects(t, "label")
	other := claimOf("1")
	other.Topic = "orders.retry"
	for _, c := range []idempotency.Claim{claimOf("1"), other} {
		record := s.requireDuplicate(t, c)
		require.Equal(t, "orders", record.Topic, "the topic of the first delivery")
		require.Nil(t, record.Fingerprint)
		require.Empty(t, record.Produced)
		require.WithinRange(t, record.ClaimedAt, before.Add(-time.Minute), time.Now().Add(time.Minute))
		if tx, ok := tx.(interface{ ClaimedAt() time.Time }); ok {
			require.True(t, record.ClaimedAt.Equal(tx.ClaimedAt()), "the middleware recognises its own claim by the time")
		}
	}
	require.NoError(t, tx.Rollback(bounded(t)), "Rollback does nothing after Commit")
	require.ErrorIs(t, tx.Commit(bounded(t), nil), idempotency.ErrTxEnded)
	s.requireEffects(t, "label")
}

func testRollback(t *testing.T, s *suite) {
	for range 3 {
		tx := s.requireNew(t, claimOf("1"))
		s.write(t, tx, "label")

		require.NoError(t, tx.Rollback(bounded(t)))

		require.NoError(t, tx.Rollback(bounded(t)), "a second Rollback does nothing")
		require.ErrorIs(t, tx.Commit(bounded(t), nil), idempotency.ErrTxEnded)
		s.requireEffects(t)
	}
	s.process(t, claimOf("1"))
	s.requireEffects(t, "1")
}

func testIndependence(t *testing.T, s *suite) {
	keys := []idempotency.Key{{SubscriberID: "a", EventID: "1"}, {SubscriberID: "b", EventID: "1"}, {SubscriberID: "a", EventID: "2"}}
	var open []idempotency.Tx
	for i, key := range keys {
		tx := s.requireNew(t, idempotency.Claim{Key: key})
		s.write(t, tx, fmt.Sprint(i))
		if s.OneWriter {
			require.NoError(t, tx.Commit(bounded(t), nil))
			continue
		}
		// The transactions stay open, so claims that wrongly conflict would block.
		open = append(open, tx)
	}
	for _, tx := range open {
		require.NoError(t, tx.Commit(bounded(t), nil))
	}

	s.requireEffects(t, "0", "1", "2")
	for _, key := range keys {
		s.requireDuplicate(t, idempotency.Claim{Key: key})
	}
}

// oddIDs are IDs that some collation, number or trimming takes for the same.
var oddIDs = []string{
	"a1", "A1", "a1 ", " a1", "a1\t", "a1\n", "á1", "a\u03011", "ａ1", "01", "1", "1.0", "1e0", "+1", "ß", "ss", "ı", "i", "I",
	"'", "''", `"`, `\`, `\\`, "%", "_", "$1", "?", "--", "/*", "😀", "\u200b", "\ufeff", "null", "NULL", "<&>",
	strings.Repeat("x", idempotency.MaxEventIDLength), strings.Repeat("x", idempotency.MaxEventIDLength-1),
	strings.Repeat("é", idempotency.MaxEventIDLength/2),
}

func testKeysAreBytes(t *testing.T, s *suite) {
	var keys []idempotency.Key
	for _, id := range oddIDs {
		keys = append(keys, idempotency.Key{SubscriberID: "s", EventID: id})
	}
	for _, id := range []string{"S", "s ", strings.Repeat("s", idempotency.MaxSubscriberIDLength)} {
		keys = append(keys, idempotency.Key{SubscriberID: id, EventID: "a1"},
			idempotency.Key{SubscriberID: id, EventID: strings.Repeat("x", idempotency.MaxEventIDLength)})
	}

	for _, key := range keys {
		tx := s.requireNew(t, idempotency.Claim{Key: key})
		require.NoError(t, tx.Commit(bounded(t), nil), "key %q", key)
	}

	for _, key := range keys {
		s.requireDuplicate(t, idempotency.Claim{Key: key})
	}
}

func testFingerprint(t *testing.T, s *suite) {
	for _, fingerprint := range [][]byte{{0}, []byte("\x00\xff'\\"), []byte(strings.Repeat("f", 64))} {
		c := claimOf(fmt.Sprintf("%x", fingerprint))
		c.Fingerprint = fingerprint
		s.process(t, c)

		c.Fingerprint = []byte("another")
		record := s.requireDuplicate(t, c)

		require.Equal(t, fingerprint, record.Fingerprint)
	}
}

func testWaitForCommit(t *testing.T, s *suite) {
	holder := s.requireNew(t, claimOf("1"))
	s.write(t, holder, "label")
	var waiting []<-chan result
	for range 3 {
		waiting = append(waiting, s.claimInBackground(t, bounded(t), claimOf("1")))
	}

	require.NoError(t, holder.Commit(bounded(t), nil))

	for _, done := range waiting {
		r := await(t, done)
		require.NoError(t, r.err)
		require.NotNil(t, r.record, "the claim that it waited for is committed")
	}
	s.requireEffects(t, "label")
}

func testWaitForRollback(t *testing.T, s *suite) {
	holder := s.requireNew(t, claimOf("1"))
	s.write(t, holder, "of the first")
	waiting := s.claimInBackground(t, bounded(t), claimOf("1"))

	require.NoError(t, holder.Rollback(bounded(t)))

	r := await(t, waiting)
	require.NoError(t, r.err)
	require.NotNil(t, r.tx, "the claim that it waited for is rolled back")
	s.write(t, r.tx, "of the second")
	require.NoError(t, r.tx.Commit(bounded(t), nil))
	s.requireEffects(t, "of the second")
}

// testManyDeliveries has more deliveries than connections, and half of the attempts fail.
func testManyDeliveries(t *testing.T, s *suite) {
	const events, deliveries, atOnce = 20, 12, 12
	ctx := bounded(t)
	deliver := func(eventID string, mayFail bool) error {
		r := s.claim(ctx, claimOf(eventID))
		if r.tx == nil {
			return r.err
		}
		if err := s.Write(ctx, r.tx.Raw(), eventID); err != nil {
			_ = r.tx.Rollback(ctx)
			return err
		}
		if mayFail && rand.N(2) == 0 { //nolint:gosec // The number is not a secret.
			return r.tx.Rollback(ctx)
		}
		return r.tx.Commit(ctx, nil)
	}

	slots := make(chan struct{}, atOnce)
	errs := make(chan error, events*deliveries)
	var workers sync.WaitGroup
	for i := range events * deliveries {
		slots <- struct{}{}
		workers.Go(func() {
			errs <- deliver(fmt.Sprint(i%events), i < events*(deliveries-1))
			<-slots
		})
	}
	workers.Wait()

	close(errs)
	for err := range errs {
		require.NoError(t, err)
	}
	effects, err := s.Effects(ctx)
	require.NoError(t, err)
	require.Len(t, effects, events)
	for eventID, n := range effects {
		require.Equal(t, 1, n, "effects of event %q", eventID)
	}
}

func testContextEndsWait(t *testing.T, s *suite) {
	holder := s.requireNew(t, claimOf("1"))
	ctx, cancel := context.WithCancel(t.Context())
	waiting := s.claimInBackground(t, ctx, claimOf("1"))

	cancel()

	require.Error(t, await(t, waiting).err)
	s.write(t, holder, "label")
	require.NoError(t, holder.Commit(bounded(t), nil), "the transaction that holds the claim goes on")
	s.requireDuplicate(t, claimOf("1"))
	s.requireEffects(t, "label")
}

func testContextOutlived(t *testing.T, s *suite) {
	ctx, cancel := context.WithCancel(t.Context())
	r := s.claim(ctx, claimOf("1"))
	require.NoError(t, r.err)

	cancel()

	var effects []string
	// The writes leave time for a rollback in the background.
	for i := range 50 {
		effects = append(effects, fmt.Sprint(i))
		s.write(t, r.tx, fmt.Sprint(i))
	}
	require.NoError(t, r.tx.Commit(bounded(t), nil))
	s.requireEffects(t, effects...)
}

func testCancelledContext(t *testing.T, s *suite) {
	s.process(t, claimOf("processed"))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	for _, eventID := range []string{"new", "processed"} {
		require.Error(t, s.claim(ctx, claimOf(eventID)).err)
	}

	s.process(t, claimOf("new"))
}

func testIdentity(t *testing.T, s *suite) {
	identity := s.Store.Identity()

	require.NotEmpty(t, identity)
	s.process(t, claimOf("1"))
	require.Equal(t, identity, s.Store.Identity())
}
