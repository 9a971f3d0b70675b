package storetest_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

const bugVariable = "STORETEST_BUG"

// TestBrokenStore runs in a process of its own for each bug, where the suite must fail.
func TestBrokenStore(t *testing.T) {
	t.Parallel()
	bug := os.Getenv(bugVariable)
	storetest.Run(t, func(*testing.T) storetest.Backend {
		store := idempotencytest.NewMemStore()
		var tested idempotency.Store = broken{store, bug}
		switch {
		case bug == "has no optional interfaces":
			tested = struct{ idempotency.Store }{store}
		case strings.HasPrefix(bug, "batch "):
			tested = brokenBatches{store, store, strings.TrimPrefix(bug, "batch ")}
		}
		return storetest.Backend{
			Store: tested,
			// With this bug, the second claim would wait for the first.
			OneWriter: bug == "ignores the subscriber",
			Write: func(_ context.Context, tx any, effect string) error {
				return tx.(*idempotencytest.MemTx).Write(effect)
			},
			Effects: func(context.Context) (map[string]int, error) {
				effects := make(map[string]int)
				for _, effect := range store.Effects() {
					effects[effect]++
				}
				return effects, nil
			},
			Abort: func(_ context.Context, tx any) error {
				tx.(*idempotencytest.MemTx).Abort(errors.New("a statement failed"))
				return nil
			},
		}
	})
}

// A suite that passes every store proves nothing.
func TestSuiteFindsBugs(t *testing.T) {
	t.Parallel()
	for bug, test := range map[string]string{
		"trims IDs":                      "Claim/KeysAreComparedByteByByte",
		"ignores the subscriber":         "Claim/EventsAndSubscribersAreIndependent",
		"takes an error for a duplicate": "Claim/CancelledContextIsAnError",
		"commits nothing":                "Claim/CommitMakesADuplicate",
		"commits on rollback":            "Claim/RollbackMakesTheEventNewAgain",
		"reverses produced":              "Produced/OrderIsKept",
		"loses produced":                 "Produced/DuplicateReturnsThem",
		"deletes nothing":                "Produced/DeleteKeepsTheClaims",
		"acks an aborted transaction":    "Trouble/IgnoredStatementErrorIsNotCommitted",
		"blames the database":            "Trouble/ErrorsOfTheHandlerAreItsOwn",
		"lets everybody call":            "Call/OneHolderCalls",
		"repeats calls forever":          "Call/RepeatedOnlyInTime",
		"returns the last answer":        "Call/AnswerIsKept",

		"batch claims only the first":       "Batch/CommitMakesAllDuplicates",
		"batch shares a fingerprint":        "Batch/CommitMakesAllDuplicates",
		"batch has several times":           "Batch/CommitMakesAllDuplicates",
		"batch commits the others":          "Batch/RollbackMakesAllNewAgain",
		"batch skips duplicates":            "Batch/DuplicatesAreReturnedAndNothingIsHeld",
		"batch returns one duplicate":       "Batch/DuplicatesAreReturnedAndNothingIsHeld",
		"batch keeps the new claims":        "Batch/DuplicatesAreReturnedAndNothingIsHeld",
		"batch returns the new fingerprint": "Batch/DuplicatesHaveTheirRecords",
		"batch loses produced":              "Batch/DuplicatesHaveTheirRecords",
		"batch trims IDs":                   "Batch/IDsAreComparedByteByByte",
		"batch ends at 999":                 "Batch/LargestBatch",
		"batch does not wait":               "Batch/WaitsForAClaim",
	} {
		t.Run(bug, func(t *testing.T) {
			t.Parallel()
			cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestBrokenStore$/^"+strings.ReplaceAll(test, "/", "$/^")+"$")
			cmd.Env = append(os.Environ(), bugVariable+"="+bug)

			out, err := cmd.CombinedOutput()

			require.Error(t, err, "the suite did not find the bug")
			require.Contains(t, string(out), "--- FAIL: TestBrokenStore/"+test)
		})
	}
}

func TestSuiteSkipsWhatAStoreLacks(t *testing.T) {
	t.Parallel()
	for bug, groups := range map[string]string{"has no optional interfaces": "Operator|Call|Batch", "batch is unsupported": "Batch", "inherits ClaimBatch": "Batch"} {
		t.Run(bug, func(t *testing.T) {
			t.Parallel()
			cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^TestBrokenStore$/^("+groups+")$")
			cmd.Env = append(os.Environ(), bugVariable+"="+bug)

			out, err := cmd.CombinedOutput()

			require.NoError(t, err)
			for group := range strings.SplitSeq(groups, "|") {
				require.Contains(t, string(out), "--- SKIP: TestBrokenStore/"+group+"/")
			}
			require.NotRegexp(t, `--- PASS: TestBrokenStore/\w+/`, string(out))
		})
	}
}

// broken is a store with a bug.
type broken struct {
	*idempotencytest.MemStore
	bug string
}

func (s broken) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	switch s.bug {
	case "trims IDs":
		c.EventID = strings.TrimSpace(c.EventID)
	case "ignores the subscriber":
		c.SubscriberID = ""
	}
	tx, record, err := s.MemStore.Claim(ctx, c)
	switch {
	case s.bug == "takes an error for a duplicate" && err != nil:
		return nil, &idempotency.Record{Claim: c}, nil //nolint:nilerr // This is the bug.
	case s.bug == "reverses produced" && record != nil:
		slices.Reverse(record.Produced)
	case tx != nil:
		tx = brokenTx{tx, s.bug}
	}
	return tx, record, err
}

func (s broken) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if s.bug == "deletes nothing" {
		return nil
	}
	return s.MemStore.DeleteProduced(ctx, keys)
}

type brokenTx struct {
	idempotency.Tx
	bug string
}

func (tx brokenTx) Commit(ctx context.Context, produced []*message.Message) error {
	switch tx.bug {
	case "loses produced":
		produced = nil
	case "commits nothing":
		return tx.Tx.Rollback(ctx)
	case "acks an aborted transaction":
		_ = tx.Tx.Commit(ctx, produced)
		return nil
	}
	return tx.Tx.Commit(ctx, produced)
}

func (tx brokenTx) Rollback(ctx context.Context) error {
	if tx.bug == "commits on rollback" {
		_ = tx.Tx.Commit(ctx, nil)
		return nil
	}
	return tx.Tx.Rollback(ctx)
}

func (tx brokenTx) Fault(err error) idempotency.Fault {
	if tx.bug == "blames the database" {
		return idempotency.FaultDatabase
	}
	return tx.Tx.Fault(err)
}
