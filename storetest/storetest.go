package storetest

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// Backend is the store under test, along with the functions the suite needs to write in its
// transactions, check the results and inject failures. If you leave an optional function nil, the
// tests that need it are skipped.
type Backend struct {
	// Store must be empty and allow 15 concurrent transactions. The tests for
	// [idempotency.Operator], [idempotency.CallLedger], [idempotency.FailureLog] and
	// [idempotency.BatchStore] run only if it implements those interfaces.
	Store idempotency.Store

	// Write records effect in tx, for example by inserting a row. The tx argument comes from
	// [idempotency.Tx.Raw]. Required.
	Write func(ctx context.Context, tx any, effect string) error

	// Effects returns how many times each effect has been committed. Required.
	Effects func(ctx context.Context) (map[string]int, error)

	// Abort puts tx in a failed state, as if a statement had failed and the handler had ignored the
	// error. Optional.
	Abort func(ctx context.Context, tx any) error

	// EndByHand has a named function for each way a handler could end tx behind the store's back,
	// such as executing COMMIT. Optional.
	EndByHand map[string]func(ctx context.Context, tx any) error

	// Disconnect breaks the connection that tx is using. Optional.
	Disconnect func(ctx context.Context, tx any) error

	// OneWriter tells the suite that the database allows only one write transaction at a time, so
	// even claims for different events block each other.
	OneWriter bool
}

// Run runs the suite as parallel subtests of t. It calls open once per test, and each call must
// return a store that doesn't share claims with any other.
func Run(t *testing.T, open func(t *testing.T) Backend) {
	t.Helper()

	groups := []struct {
		name  string
		tests []testCase
	}{
		{name: "Claim", tests: claimTests},
		{name: "Produced", tests: producedTests},
		{name: "Trouble", tests: faultTests},
		{name: "Batch", tests: batchTests},
		{name: "Operator", tests: operatorTests},
		{name: "Call", tests: callTests},
	}

	for _, group := range groups {
		t.Run(group.name, func(t *testing.T) {
			t.Parallel()
			for _, test := range group.tests {
				t.Run(test.name, func(t *testing.T) {
					t.Parallel()
					runTest(t, test, open(t))
				})
			}
		})
	}
}

// testCase is one subtest of the suite.
type testCase struct {
	name string
	run  testFunc
}

type testFunc func(t *testing.T, s *suite)

func runTest(t *testing.T, test testCase, backend Backend) {
	require.NotNil(t, backend.Store, "Backend.Store is required")
	require.NotNil(t, backend.Write, "Backend.Write is required")
	require.NotNil(t, backend.Effects, "Backend.Effects is required")

	s := &suite{Backend: backend}
	test.run(t, s)
	s.requireNoLeak(t)
}
