package storetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

var batchTests = []test{
	{"CommitMakesAllDuplicates", batched(testBatchCommit)},
	{"RollbackMakesAllNewAgain", batched(testBatchRollback)},
	{"DuplicatesAreReturnedAndNothingIsHeld", batched(testBatchDuplicates)},
	{"DuplicatesHaveTheirRecords", batched(testBatchRecords)},
	{"SubscribersAreIndependent", batched(testBatchSubscribers)},
	{"IDsAreComparedByteByByte", batched(testBatchIDsAreBytes)},
	{"LargestBatch", batched(testLargestBatch)},
	{"WaitsForAClaim", batched(testBatchWaits)},
	{"ClaimWaitsForABatch", batched(testClaimWaitsForBatch)},
	{"ContextEndsTheWait", batched(testBatchContextEndsWait)},
	{"ContextDoesNotEndTheTransaction", batched(testBatchContextOutlived)},
	{"OverlappingBatchesTakeEffectOnce", batched(testOverlappingBatches)},
	{"LostConnection", batched(testBatchDisconnected)},
}

// batchSuite is the suite for a store that claims batches.
type batchSuite struct {
	*suite
	batches idempotency.BatchStore
}

// batched skips a test if the middleware would give the store no batches.
func batched(run func(t *testing.T, s batchSuite)) func(t *testing.T, s *suite) {
	return func(t *testing.T, s *suite) {
		batches, ok := batch.OwnInterface[idempotency.BatchStore](s.Store)
		if !ok {
			t.Skip("the store has no ClaimBatch of its own; see idempotency.BatchStore")
		}
		tx, _, err := batches.ClaimBatch(bounded(t), batchOf("probe 1", "probe 2"))
		if errors.Is(err, errors.ErrUnsupported) {
			t.Skip(err)
		}
		if tx != nil {
			require.NoError(t, tx.Rollback(bounded(t)))
		}
		run(t, batchSuite{s, batches})
	}
}

func testBatchCommit(t *testing.T, s batchSuite) {
	for _, batch := range [][]idempotency.Claim{batchOf("1", "2", "3", "4"), batchOf("alone")} {
		for i := range batch {
			batch[i].Fingerprint = fingerprints[i]
		}
		tx := s.requireAllNew(t, batch)
		s.write(t, tx, "label")

		require.NoError(t, tx.Commit(bounded(t), nil))

		first := s.requireDuplicate(t, batch[0])
		for _, c := range batch {
			record := s.requireDuplicate(t, claimOf(c.EventID))
			require.Equal(t, c, record.Claim)
			require.Empty(t, record.Produced)
			require.True(t, record.ClaimedAt.Equal(first.ClaimedAt), "the claims of a batch have one time")
		}
		if tx, ok := tx.(idempotency.TimedTx); ok {
			require.True(t, first.ClaimedAt.Equal(tx.ClaimedAt()), "the middleware recognises its own claims by the time")
		}
		s.requireDuplicates(t, batch, idsOf(batch)...)
	}
	s.requireEffects(t, "label", "label")
}

// fingerprints has no fingerprint at its end, because a store may treat the first claim of a batch differently.
var fingerprints = [][]byte{{0}, []byte("\x00\xff'\"\\"), []byte(strings.Repeat("f", 64)), nil}

func testBatchRollback(t *testing.T, s batchSuite) {
	tx := s.requireAllNew(t, batchOf("1", "2", "3"))
	s.write(t, tx, "label")

	require.NoError(t, tx.Rollback(bounded(t)))

	for _, c := range batchOf("3", "2", "1") {
		s.process(t, c)
	}
	s.requireEffects(t, "1", "2", "3")
}

func testBatchDuplicates(t *testing.T, s batchSuite) {
	for _, places := range [][]int{{0}, {2}, {4}, {1, 3}, {0, 4}, {0, 1, 2, 3, 4}} {
		batch := batchOf(numbered(fmt.Sprint(places), 5)...)
		var duplicates []string
		for _, i := range places {
			s.process(t, batch[i])
			duplicates = append(duplicates, batch[i].EventID)
		}

		records := s.requireDuplicates(t, batch, duplicates...)

		if rest := withoutRecords(batch, records); len(rest) > 0 {
			require.NoError(t, s.requireAllNew(t, rest).Commit(bounded(t), nil))
		}
	}
}

func testBatchRecords(t *testing.T, s batchSuite) {
	batch := batchOf("1", "2", "3", "4")
	for i, c := range batch {
		c.Topic, c.Fingerprint = fmt.Sprint("orders.", i), fingerprints[i]
		batch[i].Fingerprint = []byte("another")
		if i%2 == 0 {
			s.process(t, c, newMessage("a", []byte("label"), map[string]string{"kind": "box"}), newMessage("b", []byte{0xff}, nil))
		} else {
			s.process(t, c)
		}
	}

	records := s.requireDuplicates(t, batch, idsOf(batch)...)

	for _, got := range records {
		want := s.requireDuplicate(t, claimOf(got.EventID))
		require.Equal(t, want.Claim, got.Claim, "the topic and the fingerprint of the first delivery")
		require.True(t, want.ClaimedAt.Equal(got.ClaimedAt), "the time of event %q", got.EventID)
		require.Len(t, got.Produced, len(want.Produced), "the stored messages of event %q", got.EventID)
		for i, msg := range want.Produced {
			require.True(t, msg.Equals(got.Produced[i]), "message %d of event %q", i, got.EventID)
		}
	}
}

func testBatchSubscribers(t *testing.T, s batchSuite) {
	billing := batchOf("1", "2", "3")
	for i := range billing {
		billing[i].SubscriberID = "billing"
	}
	s.process(t, claimOf("2"))

	require.NoError(t, s.requireAllNew(t, billing).Commit(bounded(t), nil))

	s.requireDuplicates(t, batchOf("1", "2", "3"), "2")
	s.requireDuplicates(t, billing, "1", "2", "3")
}

// testBatchIDsAreBytes adds IDs that have a meaning in the texts of arrays and in JSON, in which a store may send a batch.
func testBatchIDsAreBytes(t *testing.T, s batchSuite) {
	ids := append([]string{"{", "}", "{a,b}", ",", `","`, `["a"]`, `\u0041`, "A", `\x41`, "\x01", "\x7f", "\u2028", ";\n", "$2", "{schema}"}, oddIDs...)
	slices.Sort(ids)
	var halves [2][]string
	for i, id := range ids {
		halves[i%2] = append(halves[i%2], id)
	}

	require.NoError(t, s.requireAllNew(t, batchOf(halves[0]...)).Commit(bounded(t), nil))
	s.requireDuplicates(t, batchOf(ids...), halves[0]...)
	require.NoError(t, s.requireAllNew(t, batchOf(halves[1]...)).Commit(bounded(t), nil))

	s.requireDuplicates(t, batchOf(ids...), ids...)
	for _, c := range batchOf(ids...) {
		s.requireDuplicate(t, c)
	}
}

// testLargestBatch fills the IDs with a byte that most stores must escape. They differ only at their ends.
func testLargestBatch(t *testing.T, s batchSuite) {
	batch := batchOf(numbered(strings.Repeat(`\`, idempotency.MaxEventIDLength-4), limits.MaxBatchEvents)...)
	for i := range batch {
		batch[i].SubscriberID, batch[i].Fingerprint = strings.Repeat("s", idempotency.MaxSubscriberIDLength), fingerprints[2]
	}

	require.NoError(t, s.requireAllNew(t, batch).Commit(bounded(t), nil))

	s.requireDuplicates(t, batch, idsOf(batch)...)
	s.requireDuplicate(t, batch[len(batch)-1])
}

func testBatchWaits(t *testing.T, s batchSuite) {
	for i := range 3 {
		batch := batchOf(numbered(fmt.Sprint("commit ", i), 3)...)
		holder := s.requireNew(t, batch[i])
		waiting := s.claimBatchInBackground(t, bounded(t), batch)
		require.NoError(t, holder.Commit(bounded(t), nil))
		r := await(t, waiting)
		require.NoError(t, r.err)
		require.Len(t, r.records, 1, "the claim that it waited for is committed")
		require.Equal(t, batch[i].Key, r.records[0].Key)

		batch = batchOf(numbered(fmt.Sprint("rollback ", i), 3)...)
		holder = s.requireNew(t, batch[i])
		waiting = s.claimBatchInBackground(t, bounded(t), batch)
		require.NoError(t, holder.Rollback(bounded(t)))
		r = await(t, waiting)
		require.NoError(t, r.err)
		require.NotNil(t, r.tx, "the claim that it waited for is rolled back")
		require.NoError(t, r.tx.Commit(bounded(t), nil))
		s.requireDuplicates(t, batch, idsOf(batch)...)
	}
}

func testClaimWaitsForBatch(t *testing.T, s batchSuite) {
	batch := batchOf("1", "2", "3")
	holder := s.requireAllNew(t, batch)
	var waiting []<-chan result
	for _, c := range batch {
		waiting = append(waiting, s.claimInBackground(t, bounded(t), c))
	}

	require.NoError(t, holder.Commit(bounded(t), nil))

	for _, done := range waiting {
		r := await(t, done)
		require.NoError(t, r.err)
		require.NotNil(t, r.record, "the batch that it waited for is committed")
	}
}

func testBatchContextEndsWait(t *testing.T, s batchSuite) {
	holder := s.requireNew(t, claimOf("2"))
	ctx, cancel := context.WithCancel(t.Context())
	waiting := s.claimBatchInBackground(t, ctx, batchOf("1", "2", "3"))

	cancel()

	require.Error(t, await(t, waiting).err)
	require.NoError(t, holder.Commit(bounded(t), nil), "the transaction that holds the claim goes on")
	require.Error(t, s.claimBatch(ctx, batchOf("1", "2")).err, "the context has ended")
	s.process(t, claimOf("1"))
	s.process(t, claimOf("3"))
}

func testBatchContextOutlived(t *testing.T, s batchSuite) {
	ctx, cancel := context.WithCancel(t.Context())
	r := s.claimBatch(ctx, batchOf("1", "2"))
	require.NoError(t, r.err)

	cancel()

	// The writes leave time for a rollback in the background.
	effects := numbered("", 50)
	for _, effect := range effects {
		s.write(t, r.tx, effect)
	}
	require.NoError(t, r.tx.Commit(bounded(t), nil))
	s.requireEffects(t, effects...)
}

// testOverlappingBatches lets callers cut the same events into batches of different sizes, as instances do after a rebalance.
func testOverlappingBatches(t *testing.T, s batchSuite) {
	ids, ctx := numbered("", 60), bounded(t)
	sizes := []int{1, 4, 7, 10}
	errs := make([]error, len(sizes))
	var callers sync.WaitGroup

	for i, size := range sizes {
		callers.Go(func() {
			for batch := range slices.Chunk(batchOf(ids...), size) {
				errs[i] = errors.Join(errs[i], s.deliver(ctx, batch))
			}
		})
	}
	callers.Wait()

	require.NoError(t, errors.Join(errs...))
	s.requireEffects(t, ids...)
}

// deliver writes the ID of each new event as an effect.
func (s batchSuite) deliver(ctx context.Context, batch []idempotency.Claim) error {
	for len(batch) > 0 {
		r := s.claimBatch(ctx, batch)
		if r.tx != nil {
			for _, c := range batch {
				if err := s.Write(ctx, r.tx.Raw(), c.EventID); err != nil {
					return errors.Join(err, r.tx.Rollback(ctx))
				}
			}
			return r.tx.Commit(ctx, nil)
		}
		if r.err != nil {
			return r.err
		}
		batch = withoutRecords(batch, r.records)
	}
	return nil
}

func testBatchDisconnected(t *testing.T, s batchSuite) {
	if s.Disconnect == nil {
		t.Skip("Backend.Disconnect is nil")
	}
	batch := batchOf("1", "2", "3")
	tx := s.requireAllNew(t, batch)
	s.write(t, tx, "label")
	require.NoError(t, s.Disconnect(bounded(t), tx.Raw()))

	err := tx.Commit(bounded(t), nil)

	require.Error(t, err)
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))
	require.NoError(t, s.deliver(bounded(t), batch))
	s.requireEffects(t, "1", "2", "3")
}

func batchOf(eventIDs ...string) []idempotency.Claim {
	batch := make([]idempotency.Claim, len(eventIDs))
	for i, id := range eventIDs {
		batch[i] = claimOf(id)
	}
	return batch
}

// numbered returns n ascending IDs, which are four bytes longer than the prefix.
func numbered(prefix string, n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = fmt.Sprintf("%s%04d", prefix, i)
	}
	return ids
}

func idsOf(batch []idempotency.Claim) []string {
	ids := make([]string, len(batch))
	for i, c := range batch {
		ids[i] = c.EventID
	}
	return ids
}

func withoutRecords(batch []idempotency.Claim, records []*idempotency.Record) []idempotency.Claim {
	return slices.DeleteFunc(slices.Clone(batch), func(c idempotency.Claim) bool {
		return slices.ContainsFunc(records, func(r *idempotency.Record) bool { return r.Key == c.Key })
	})
}

// batchResult is what ClaimBatch returned.
type batchResult struct {
	tx      idempotency.Tx
	records []*idempotency.Record
	err     error
}

// claimBatch tries again after an error, because a batch that races with another may fail.
func (s batchSuite) claimBatch(ctx context.Context, batch []idempotency.Claim) (r batchResult) {
	for range 20 {
		r.tx, r.records, r.err = s.batches.ClaimBatch(ctx, slices.Clone(batch))
		if r.err == nil || ctx.Err() != nil {
			break
		}
	}
	if countTrue(r.tx != nil, len(r.records) > 0, r.err != nil) != 1 || len(withoutRecords(batch, r.records)) != len(batch)-len(r.records) {
		if r.tx != nil {
			_ = r.tx.Rollback(ctx)
		}
		return batchResult{err: fmt.Errorf("the method ClaimBatch must return a transaction, one record for each duplicate, or an error; it returned %+v", r)}
	}
	return r
}

// claimBatchInBackground is for a batch that has to wait.
func (s batchSuite) claimBatchInBackground(t *testing.T, ctx context.Context, batch []idempotency.Claim) <-chan batchResult {
	t.Helper()
	done := make(chan batchResult, 1)
	go func() { done <- s.claimBatch(ctx, batch) }()
	select {
	case r := <-done:
		require.FailNow(t, "the batch did not wait for the transaction that holds one of its events", "%+v", r)
	case <-time.After(glance):
	}
	return done
}

// requireAllNew claims events that have not been processed.
func (s batchSuite) requireAllNew(t *testing.T, batch []idempotency.Claim) idempotency.Tx {
	t.Helper()
	r := s.claimBatch(bounded(t), batch)
	require.NoError(t, r.err)
	require.Empty(t, r.records, "these events were never committed but count as duplicates")
	return r.tx
}

// requireDuplicates claims a batch of which exactly these events have been processed.
func (s batchSuite) requireDuplicates(t *testing.T, batch []idempotency.Claim, eventIDs ...string) []*idempotency.Record {
	t.Helper()
	r := s.claimBatch(bounded(t), batch)
	require.NoError(t, r.err)
	if r.tx != nil {
		_ = r.tx.Rollback(bounded(t))
	}
	var got []string
	for _, record := range r.records {
		got = append(got, record.EventID)
	}
	require.Equal(t, slices.Sorted(slices.Values(eventIDs)), slices.Sorted(slices.Values(got)), "the duplicates of the batch")
	return r.records
}
