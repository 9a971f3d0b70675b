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

// claimTests check that [idempotency.Store.Claim] lets each event commit exactly once.
var claimTests = []testCase{
	{name: "CommitMakesADuplicate", run: testCommit},
	{name: "RollbackMakesTheEventNewAgain", run: testRollback},
	{name: "EventsAndSubscribersAreIndependent", run: testIndependence},
	{name: "KeysAreComparedByteByByte", run: testKeysAreBytes},
	{name: "DuplicateReturnsTheFirstFingerprint", run: testFingerprint},
	{name: "WaitsForACommit", run: testWaitForCommit},
	{name: "WaitsForARollback", run: testWaitForRollback},
	{name: "OneOfManyDeliveriesTakesEffect", run: testManyDeliveries},
	{name: "ContextEndsTheWait", run: testContextEndsWait},
	{name: "ContextDoesNotEndTheTransaction", run: testTxOutlivesContext},
	{name: "CancelledContextIsAnError", run: testCancelledContext},
	{name: "IdentityIsStable", run: testIdentity},
}

func testCommit(t *testing.T, s *suite) {
	before := time.Now()
	tx := s.requireNew(t, claimOf("1"))
	require.NotNil(t, tx.Raw())
	s.write(t, tx, sampleEffect)
	if !s.OneWriter {
		// The effect must be invisible before the commit.
		s.requireNoEffects(t)
	}

	require.NoError(t, tx.Commit(timeoutCtx(t), nil))

	s.requireEffects(t, sampleEffect)

	// A redelivery is a duplicate even if it arrives on another topic.
	other := claimOf("1")
	other.Topic = "orders.retry"
	for _, claim := range []idempotency.Claim{claimOf("1"), other} {
		record := s.requireDuplicate(t, claim)
		require.Equal(t, "orders", record.Topic, "the record of a duplicate must have the same topic as the first "+
			"delivery")
		require.Nil(t, record.Fingerprint)
		require.Empty(t, record.Produced)
		require.WithinRange(t, record.ClaimedAt, before.Add(-time.Minute), time.Now().Add(time.Minute))
		if timed, ok := tx.(idempotency.TimedTx); ok {
			require.True(t, record.ClaimedAt.Equal(timed.ClaimedAt()),
				"Record.ClaimedAt must equal TimedTx.ClaimedAt, which the middleware uses to recognize its own claim")
		}
	}

	// Ending the transaction again neither undoes nor repeats the effect.
	require.NoError(t, tx.Rollback(timeoutCtx(t)), "Rollback after Commit must be a no-op")
	require.ErrorIs(t, tx.Commit(timeoutCtx(t), nil), idempotency.ErrTxEnded)
	s.requireEffects(t, sampleEffect)
}

func testRollback(t *testing.T, s *suite) {
	for range 3 {
		tx := s.requireNew(t, claimOf("1"))
		s.write(t, tx, sampleEffect)

		require.NoError(t, tx.Rollback(timeoutCtx(t)))

		require.NoError(t, tx.Rollback(timeoutCtx(t)), "a second Rollback must be a no-op")
		require.ErrorIs(t, tx.Commit(timeoutCtx(t), nil), idempotency.ErrTxEnded)
		s.requireNoEffects(t)
	}

	s.process(t, claimOf("1"))
	s.requireEffects(t, "1")
}

func testIndependence(t *testing.T, s *suite) {
	keys := []idempotency.Key{
		{SubscriberID: "a", EventID: "1"},
		{SubscriberID: "b", EventID: "1"},
		{SubscriberID: "a", EventID: "2"},
	}

	var open []idempotency.Tx
	for i, key := range keys {
		tx := s.requireNew(t, idempotency.Claim{Key: key})
		s.write(t, tx, fmt.Sprint(i))
		if s.OneWriter {
			require.NoError(t, tx.Commit(timeoutCtx(t), nil))
			continue
		}

		// Leave the transaction open, so that a later claim blocks if the store confuses their
		// keys.
		open = append(open, tx)
	}
	for _, tx := range open {
		require.NoError(t, tx.Commit(timeoutCtx(t), nil))
	}

	s.requireEffects(t, "0", "1", "2")
	for _, key := range keys {
		s.requireDuplicate(t, idempotency.Claim{Key: key})
	}
}

func testKeysAreBytes(t *testing.T, s *suite) {
	var keys []idempotency.Key
	for _, id := range confusableIDs {
		keys = append(keys, idempotency.Key{SubscriberID: "s", EventID: id})
	}
	for _, id := range []string{"S", "s ", strings.Repeat("s", idempotency.MaxSubscriberIDLength)} {
		keys = append(keys,
			idempotency.Key{SubscriberID: id, EventID: "a1"},
			idempotency.Key{SubscriberID: id, EventID: strings.Repeat("x", idempotency.MaxEventIDLength)},
		)
	}

	for _, key := range keys {
		tx := s.requireNew(t, idempotency.Claim{Key: key})
		require.NoError(t, tx.Commit(timeoutCtx(t), nil), "key %q", key)
	}

	for _, key := range keys {
		s.requireDuplicate(t, idempotency.Claim{Key: key})
	}
}

func testFingerprint(t *testing.T, s *suite) {
	for _, fingerprint := range [][]byte{{0}, []byte("\x00\xff'\\"), longestFingerprint()} {
		claim := claimOf(fmt.Sprintf("%x", fingerprint))
		claim.Fingerprint = fingerprint
		s.process(t, claim)

		claim.Fingerprint = []byte("another")
		record := s.requireDuplicate(t, claim)

		require.Equal(t, fingerprint, record.Fingerprint)
	}
}

func testWaitForCommit(t *testing.T, s *suite) {
	holder := s.requireNew(t, claimOf("1"))
	s.write(t, holder, sampleEffect)
	var waiting []<-chan claimResult
	for range 3 {
		waiting = append(waiting, s.startBlockedClaim(t, timeoutCtx(t), claimOf("1")))
	}

	require.NoError(t, holder.Commit(timeoutCtx(t), nil))

	for _, done := range waiting {
		result := await(t, done)
		require.NoError(t, result.err)
		require.NotNil(t, result.record, "a blocked Claim must report a duplicate once the other transaction commits")
	}
	s.requireEffects(t, sampleEffect)
}

func testWaitForRollback(t *testing.T, s *suite) {
	const (
		holderEffect = "first claim"
		waiterEffect = "second claim"
	)
	holder := s.requireNew(t, claimOf("1"))
	s.write(t, holder, holderEffect)
	waiting := s.startBlockedClaim(t, timeoutCtx(t), claimOf("1"))

	require.NoError(t, holder.Rollback(timeoutCtx(t)))

	result := await(t, waiting)
	require.NoError(t, result.err)
	require.NotNil(t, result.tx, "a blocked Claim must return a transaction once the other transaction rolls back")
	s.write(t, result.tx, waiterEffect)
	require.NoError(t, result.tx.Commit(timeoutCtx(t), nil))
	s.requireEffects(t, waiterEffect)
}

// testManyDeliveries delivers each event many times from concurrent workers, so there are more
// deliveries than connections. About half of the deliveries roll back, and each event must still
// take effect exactly once.
func testManyDeliveries(t *testing.T, s *suite) {
	const (
		events             = 20
		deliveriesPerEvent = 12
		concurrency        = 12
	)
	ctx := timeoutCtx(t)
	slots := make(chan struct{}, concurrency)
	errs := make(chan error, events*deliveriesPerEvent)

	var workers sync.WaitGroup
	for round := range deliveriesPerEvent {
		// The last round never rolls back, so every event is eventually committed.
		mayRollBack := round < deliveriesPerEvent-1

		for event := range events {
			slots <- struct{}{}
			workers.Go(func() {
				errs <- s.deliverEvent(ctx, fmt.Sprint(event), mayRollBack)
				<-slots
			})
		}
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
		require.Equal(t, 1, n, "event %q must take effect exactly once", eventID)
	}
}

// deliverEvent processes an event unless it's a duplicate. If mayRollBack is set, it rolls back
// half of the time, as if the handler had failed.
func (s *suite) deliverEvent(ctx context.Context, eventID string, mayRollBack bool) error {
	result := s.claimWithRetries(ctx, claimOf(eventID))
	if result.tx == nil {
		return result.err // The error is nil for a duplicate.
	}

	if err := s.Write(ctx, result.tx.Raw(), eventID); err != nil {
		_ = result.tx.Rollback(ctx) // The failed write is the error to report.
		return err
	}

	if mayRollBack && rand.N(2) == 0 { //nolint:gosec // The choice doesn't need to be unpredictable.
		return result.tx.Rollback(ctx)
	}
	return result.tx.Commit(ctx, nil)
}

func testContextEndsWait(t *testing.T, s *suite) {
	holder := s.requireNew(t, claimOf("1"))
	ctx, cancel := context.WithCancel(t.Context())
	waiting := s.startBlockedClaim(t, ctx, claimOf("1"))

	cancel()

	require.Error(t, await(t, waiting).err)
	s.write(t, holder, sampleEffect)
	require.NoError(t, holder.Commit(timeoutCtx(t), nil),
		"canceling a blocked Claim must not affect the transaction it was waiting for")
	s.requireDuplicate(t, claimOf("1"))
	s.requireEffects(t, sampleEffect)
}

func testTxOutlivesContext(t *testing.T, s *suite) {
	ctx, cancel := context.WithCancel(t.Context())
	result := s.claimWithRetries(ctx, claimOf("1"))
	require.NoError(t, result.err)

	cancel()

	effects := make([]string, writesAfterCancel)
	for i := range effects {
		effects[i] = fmt.Sprint(i)
	}
	s.requireStillUsable(t, result.tx, effects)
}

func testCancelledContext(t *testing.T, s *suite) {
	s.process(t, claimOf("processed"))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	for _, eventID := range []string{"new", "processed"} {
		require.Error(t, s.claimWithRetries(ctx, claimOf(eventID)).err)
	}

	s.process(t, claimOf("new"))
}

func testIdentity(t *testing.T, s *suite) {
	identity := s.Store.Identity()

	require.NotEmpty(t, identity)
	s.process(t, claimOf("1"))
	require.Equal(t, identity, s.Store.Identity())
}
