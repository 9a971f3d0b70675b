package storetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// batchSuite extends [suite] with the steps and assertions for a store that can claim batches.
type batchSuite struct {
	*suite
	batches idempotency.BatchStore
}

// withBatches adapts a test that needs an [idempotency.BatchStore]. It skips the test if the
// middleware wouldn't send batches to the store, either because the store has no ClaimBatch of its
// own or because ClaimBatch reports that it's unsupported. A ClaimBatch promoted from an embedded
// store doesn't count, because it would bypass the wrapper's Claim.
func withBatches(run func(t *testing.T, s batchSuite)) testFunc {
	return func(t *testing.T, s *suite) {
		batches, ok := batch.OwnInterface[idempotency.BatchStore](s.Store)
		if !ok {
			t.Skip("the store must implement idempotency.BatchStore itself rather than embed a BatchStore; " +
				"if it's a wrapper, embed idempotency.Store and define your own ClaimBatch")
		}

		// Only ErrUnsupported matters here. Other errors are left to the test, which retries its
		// claims.
		tx, _, err := batches.ClaimBatch(timeoutCtx(t), batchOf("probe 1", "probe 2"))
		if errors.Is(err, errors.ErrUnsupported) {
			t.Skip(err)
		}
		if tx != nil {
			require.NoError(t, tx.Rollback(timeoutCtx(t)))
		}

		run(t, batchSuite{suite: s, batches: batches})
	}
}

// commitBatch claims a batch of new events and commits it without any effects.
func (s batchSuite) commitBatch(t *testing.T, claims []idempotency.Claim) {
	t.Helper()

	tx := s.requireAllNew(t, claims)
	require.NoError(t, tx.Commit(timeoutCtx(t), nil))
}

// requireAllNew claims a batch that must not contain any duplicates, and returns its open
// transaction.
func (s batchSuite) requireAllNew(t *testing.T, claims []idempotency.Claim) idempotency.Tx {
	t.Helper()

	result := s.claimBatchWithRetries(timeoutCtx(t), claims)
	require.NoError(t, result.err)
	require.Empty(t, result.records, "ClaimBatch reported these events as duplicates, but they were never committed")
	return result.tx
}

// requireBatchDuplicates claims a batch, checks that exactly the given events are duplicates, and
// returns their records.
func (s batchSuite) requireBatchDuplicates(
	t *testing.T,
	claims []idempotency.Claim,
	eventIDs ...string,
) []*idempotency.Record {
	t.Helper()

	result := s.claimBatchWithRetries(timeoutCtx(t), claims)
	require.NoError(t, result.err)
	if result.tx != nil {
		_ = result.tx.Rollback(timeoutCtx(t)) // This only cleans up, since the check below fails.
	}

	var got []string
	for _, record := range result.records {
		got = append(got, record.EventID)
	}
	slices.Sort(got)

	want := slices.Sorted(slices.Values(eventIDs))
	require.Equal(t, want, got, "ClaimBatch must return a record for each committed event in the batch, and no others")
	return result.records
}

// deliverBatch processes the events that aren't duplicates, and writes each one's ID as an effect.
func (s batchSuite) deliverBatch(ctx context.Context, claims []idempotency.Claim) error {
	for len(claims) > 0 {
		result := s.claimBatchWithRetries(ctx, claims)
		if result.err != nil {
			return result.err
		}
		if result.tx != nil {
			return s.writeAndCommit(ctx, result.tx, idsOf(claims))
		}

		// A batch that contains duplicates claims nothing, so try again without them.
		claims = withoutDuplicates(claims, result.records)
	}
	return nil
}

func (s batchSuite) writeAndCommit(ctx context.Context, tx idempotency.Tx, effects []string) error {
	for _, effect := range effects {
		if err := s.Write(ctx, tx.Raw(), effect); err != nil {
			rollbackErr := tx.Rollback(ctx)
			return errors.Join(err, rollbackErr)
		}
	}
	return tx.Commit(ctx, nil)
}

// claimBatchWithRetries calls ClaimBatch and retries errors, because a batch may fail when it races
// with another. It reports an error if the store's return values break the interface's contract.
func (s batchSuite) claimBatchWithRetries(ctx context.Context, claims []idempotency.Claim) batchResult {
	var result batchResult
	for range maxClaimAttempts {
		result.tx, result.records, result.err = s.batches.ClaimBatch(ctx, slices.Clone(claims))
		if result.err == nil || ctx.Err() != nil {
			break
		}
	}

	if !result.isValidFor(claims) {
		if result.tx != nil {
			_ = result.tx.Rollback(ctx) // The broken contract is the error to report.
		}
		err := fmt.Errorf("the store's ClaimBatch must return either a transaction, "+
			"one record per duplicate, or an error; got %+v", result)
		return batchResult{err: err}
	}
	return result
}

// startBlockedBatch starts claiming a batch in the background and checks that it blocks. Use
// [await] to get its result.
func (s batchSuite) startBlockedBatch(
	t *testing.T,
	ctx context.Context,
	claims []idempotency.Claim,
) <-chan batchResult {
	t.Helper()

	const failure = "ClaimBatch must block while another open transaction has claimed one of the batch's events"
	return startBlocked(t, failure, func() batchResult {
		return s.claimBatchWithRetries(ctx, claims)
	})
}

// batchResult holds the return values of [idempotency.BatchStore.ClaimBatch].
type batchResult struct {
	tx      idempotency.Tx
	records []*idempotency.Record
	err     error
}

// isValidFor reports whether exactly one of the return values is set, and each record belongs to a
// different one of the claims.
func (b batchResult) isValidFor(claims []idempotency.Claim) bool {
	if countTrue(b.tx != nil, len(b.records) > 0, b.err != nil) != 1 {
		return false
	}

	newClaims := withoutDuplicates(claims, b.records)
	return len(newClaims)+len(b.records) == len(claims)
}

// withoutDuplicates returns the claims that don't have a matching record.
func withoutDuplicates(claims []idempotency.Claim, records []*idempotency.Record) []idempotency.Claim {
	return slices.DeleteFunc(slices.Clone(claims), func(claim idempotency.Claim) bool {
		return slices.ContainsFunc(records, func(record *idempotency.Record) bool {
			return record.Key == claim.Key
		})
	})
}
