package storetest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

const (
	// operationTimeout is how long the suite waits for an operation that should finish.
	operationTimeout = 2 * time.Minute

	// blockedWait is how long the suite watches an operation that should block, before concluding
	// that it does.
	blockedWait = 50 * time.Millisecond

	// maxClaimAttempts is the number of times the suite tries a claim that keeps returning errors.
	maxClaimAttempts = 20

	// writesAfterCancel is how many effects the suite writes after canceling a claim's context. A
	// store that wrongly ties the transaction to that context may roll back asynchronously, so a
	// single write could get through.
	writesAfterCancel = 50
)

// suite wraps one test's [Backend] with the steps and assertions that all the tests share.
type suite struct {
	Backend
}

// process does what a successful delivery would: it claims a new event, writes the event ID as an
// effect and commits.
func (s *suite) process(t *testing.T, claim idempotency.Claim, produced ...*message.Message) {
	t.Helper()

	tx := s.requireNew(t, claim)
	s.write(t, tx, claim.EventID)
	require.NoError(t, tx.Commit(timeoutCtx(t), produced))
}

func (s *suite) write(t *testing.T, tx idempotency.Tx, effect string) {
	t.Helper()

	require.NoError(t, s.Write(timeoutCtx(t), tx.Raw(), effect))
}

// requireNew claims an event that must not have been processed yet, and returns its open
// transaction.
func (s *suite) requireNew(t *testing.T, claim idempotency.Claim) idempotency.Tx {
	t.Helper()

	result := s.claimWithRetries(timeoutCtx(t), claim)
	require.NoError(t, result.err)
	require.Nil(t, result.record, "Claim reported event %q as a duplicate, but it was never committed", claim.EventID)
	return result.tx
}

// requireDuplicate claims an event that must have been processed already, and returns its record.
func (s *suite) requireDuplicate(t *testing.T, claim idempotency.Claim) *idempotency.Record {
	t.Helper()

	result := s.claimWithRetries(timeoutCtx(t), claim)
	require.NoError(t, result.err)
	if result.tx != nil {
		_ = result.tx.Rollback(timeoutCtx(t)) // This only cleans up, since the check below fails.
	}

	require.NotNil(t, result.record, "Claim reported event %q as new, but it was already committed", claim.EventID)
	require.Equal(t, claim.Key, result.record.Key)
	return result.record
}

// requireEffects checks that exactly the given effects have been committed, in any order.
func (s *suite) requireEffects(t *testing.T, effects ...string) {
	t.Helper()

	want := make(map[string]int)
	for _, effect := range effects {
		want[effect]++
	}

	got, err := s.Effects(timeoutCtx(t))
	require.NoError(t, err)
	if len(want) == 0 && len(got) == 0 {
		return // Effects may return a nil map, which wouldn't equal an empty one.
	}
	require.Equal(t, want, got, "Backend.Effects doesn't match the writes that should have been committed")
}

func (s *suite) requireNoEffects(t *testing.T) {
	t.Helper()

	s.requireEffects(t)
}

// requireStillUsable checks that tx can write the given effects and commit them.
func (s *suite) requireStillUsable(t *testing.T, tx idempotency.Tx, effects []string) {
	t.Helper()

	for _, effect := range effects {
		s.write(t, tx, effect)
	}
	require.NoError(t, tx.Commit(timeoutCtx(t), nil))
	s.requireEffects(t, effects...)
}

// requireNoLeak checks that the store is still usable after a test. It runs more transactions than
// the pool is expected to have connections, so that a leaked connection or lock makes one of them
// fail.
func (s *suite) requireNoLeak(t *testing.T) {
	t.Helper()

	const transactions = 20
	for i := range transactions {
		tx := s.requireNew(t, claimOf(fmt.Sprintf("leak %d", i)))
		require.NoError(t, tx.Rollback(timeoutCtx(t)),
			"Rollback failed in transaction %d of the leak check; the store may have leaked a connection or a lock", i)
	}
}

// claimResult holds the return values of [idempotency.Store.Claim].
type claimResult struct {
	tx     idempotency.Tx
	record *idempotency.Record
	err    error
}

// claimWithRetries calls Claim and retries errors, as the middleware does. It reports an error
// unless the store returns exactly one non-nil value.
func (s *suite) claimWithRetries(ctx context.Context, claim idempotency.Claim) claimResult {
	var result claimResult
	for range maxClaimAttempts {
		result.tx, result.record, result.err = s.Store.Claim(ctx, claim)
		if result.err == nil || ctx.Err() != nil {
			break
		}
	}

	nonNil := countTrue(result.tx != nil, result.record != nil, result.err != nil)
	if nonNil != 1 {
		result.err = fmt.Errorf("the store's Claim must return exactly one non-nil value, got %d: %+v",
			nonNil, result)
	}
	return result
}

// startBlockedClaim starts a claim in the background and checks that it blocks. Use [await] to get
// its result.
func (s *suite) startBlockedClaim(t *testing.T, ctx context.Context, claim idempotency.Claim) <-chan claimResult {
	t.Helper()

	const failure = "Claim must block while another open transaction has claimed the same event"
	return startBlocked(t, failure, func() claimResult {
		return s.claimWithRetries(ctx, claim)
	})
}

// startBlocked runs claim in the background, and fails the test with the given message if it
// returns within [blockedWait].
func startBlocked[R any](t *testing.T, failure string, claim func() R) <-chan R {
	t.Helper()

	done := make(chan R, 1)
	go func() {
		done <- claim()
	}()

	select {
	case result := <-done:
		require.FailNow(t, failure, "%+v", result)
	case <-time.After(blockedWait):
	}
	return done
}

// await returns the result of a background claim, and fails the test if the claim stays blocked.
func await[R any](t *testing.T, done <-chan R) R {
	t.Helper()

	var result R
	select {
	case result = <-done:
	case <-time.After(operationTimeout):
		require.FailNow(t, "timed out waiting for a blocked Claim or ClaimBatch call to return")
	}
	return result
}

// timeoutCtx returns a context that expires after [operationTimeout], so that a stuck store fails
// the test instead of hanging it.
func timeoutCtx(t *testing.T) context.Context {
	t.Helper()

	ctx, cancel := context.WithTimeout(t.Context(), operationTimeout)
	t.Cleanup(cancel)
	return ctx
}

func countTrue(conditions ...bool) int {
	count := 0
	for _, condition := range conditions {
		if condition {
			count++
		}
	}
	return count
}
