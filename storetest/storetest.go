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

// Backend is the store under test, along with the functions the suite needs to write in its transactions, check the
// results and inject failures. If you leave an optional function nil, the tests that need it are skipped.
type Backend struct {
	// Store must be empty and allow 15 concurrent transactions. The tests for [idempotency.Operator],
	// [idempotency.CallLedger], [idempotency.FailureLog] and [idempotency.BatchStore] run only if it implements those
	// interfaces.
	Store idempotency.Store
	// Write records effect in tx, for example by inserting a row. The tx argument comes from [idempotency.Tx.Raw].
	// Required.
	Write func(ctx context.Context, tx any, effect string) error
	// Effects returns how many times each effect has been committed. Required.
	Effects func(ctx context.Context) (map[string]int, error)

	// Abort puts tx in a failed state, as if a statement had failed and the handler had ignored the error. Optional.
	Abort func(ctx context.Context, tx any) error
	// EndByHand has a named function for each way a handler could end tx behind the store's back, such as executing
	// COMMIT. Optional.
	EndByHand map[string]func(ctx context.Context, tx any) error
	// Disconnect breaks the connection that tx is using. Optional.
	Disconnect func(ctx context.Context, tx any) error

	// OneWriter tells the suite that the database allows only one write transaction at a time, so even claims for
	// different events block each other.
	OneWriter bool
}

const (
	// patience is how long the suite waits for what must happen.
	patience = 2 * time.Minute
	// glance is how long it watches for what must not happen.
	glance = 50 * time.Millisecond
)

type test struct {
	name string
	run  func(t *testing.T, s *suite)
}

// Run runs the suite as parallel subtests of t. It calls open once per test, and each call must return a store that
// doesn't share claims with any other.
func Run(t *testing.T, open func(t *testing.T) Backend) {
	t.Helper()
	for _, group := range []struct {
		name  string
		tests []test
	}{
		{"Claim", claimTests},
		{"Produced", producedTests},
		{"Trouble", troubleTests},
		{"Batch", batchTests},
		{"Operator", operatorTests},
		{"Call", callTests},
	} {
		t.Run(group.name, func(t *testing.T) {
			t.Parallel()
			for _, test := range group.tests {
				t.Run(test.name, func(t *testing.T) {
					t.Parallel()
					s := &suite{open(t)}
					require.NotNil(t, s.Store, "Backend.Store is required")
					require.NotNil(t, s.Write, "Backend.Write is required")
					require.NotNil(t, s.Effects, "Backend.Effects is required")

					test.run(t, s)

					s.requireNoLeak(t)
				})
			}
		})
	}
}

type suite struct{ Backend }

func claimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{Key: idempotency.Key{SubscriberID: "shipping", EventID: eventID}, Topic: "orders"}
}

func bounded(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}

// result is what Claim returned.
type result struct {
	tx     idempotency.Tx
	record *idempotency.Record
	err    error
}

// claim tries again after an error, as the middleware does.
func (s *suite) claim(ctx context.Context, c idempotency.Claim) (r result) {
	for range 20 {
		r.tx, r.record, r.err = s.Store.Claim(ctx, c)
		if r.err == nil || ctx.Err() != nil {
			break
		}
	}
	if results := countTrue(r.tx != nil, r.record != nil, r.err != nil); results != 1 {
		r.err = fmt.Errorf("the method Claim must return one result that is not nil; it returned %d: %+v", results, r)
	}
	return r
}

func countTrue(conditions ...bool) (n int) {
	for _, holds := range conditions {
		if holds {
			n++
		}
	}
	return n
}

// claimInBackground is for a claim that has to wait.
func (s *suite) claimInBackground(t *testing.T, ctx context.Context, c idempotency.Claim) <-chan result {
	t.Helper()
	done := make(chan result, 1)
	go func() { done <- s.claim(ctx, c) }()
	select {
	case r := <-done:
		require.FailNow(t, "the claim did not wait for the one that holds the event", "%+v", r)
	case <-time.After(glance):
	}
	return done
}

func await[R any](t *testing.T, done <-chan R) (r R) {
	t.Helper()
	select {
	case r = <-done:
	case <-time.After(patience):
		require.FailNow(t, "the claim does not return")
	}
	return r
}

// requireNew claims an event that has not been processed.
func (s *suite) requireNew(t *testing.T, c idempotency.Claim) idempotency.Tx {
	t.Helper()
	r := s.claim(bounded(t), c)
	require.NoError(t, r.err)
	require.Nil(t, r.record, "event %q was never committed but counts as a duplicate", c.EventID)
	return r.tx
}

// requireDuplicate claims an event that has been processed.
func (s *suite) requireDuplicate(t *testing.T, c idempotency.Claim) *idempotency.Record {
	t.Helper()
	r := s.claim(bounded(t), c)
	require.NoError(t, r.err)
	if r.tx != nil {
		_ = r.tx.Rollback(bounded(t))
	}
	require.NotNil(t, r.record, "event %q was committed but counts as new", c.EventID)
	require.Equal(t, c.Key, r.record.Key)
	return r.record
}

// process claims an event, writes its ID as an effect and commits.
func (s *suite) process(t *testing.T, c idempotency.Claim, produced ...*message.Message) {
	t.Helper()
	tx := s.requireNew(t, c)
	s.write(t, tx, c.EventID)
	require.NoError(t, tx.Commit(bounded(t), produced))
}

func (s *suite) write(t *testing.T, tx idempotency.Tx, effect string) {
	t.Helper()
	require.NoError(t, s.Write(bounded(t), tx.Raw(), effect))
}

// requireEffects checks what is committed.
func (s *suite) requireEffects(t *testing.T, effects ...string) {
	t.Helper()
	want := make(map[string]int)
	for _, effect := range effects {
		want[effect]++
	}
	got, err := s.Effects(bounded(t))
	require.NoError(t, err)
	if len(want)+len(got) > 0 {
		require.Equal(t, want, got, "committed effects")
	}
}

// requireNoLeak runs more transactions than any pool has connections.
func (s *suite) requireNoLeak(t *testing.T) {
	t.Helper()
	for i := range 20 {
		tx := s.requireNew(t, claimOf(fmt.Sprintf("leak %d", i)))
		require.NoError(t, tx.Rollback(bounded(t)), "transaction %d after the test; was a connection not returned, or a lock kept?", i)
	}
}
