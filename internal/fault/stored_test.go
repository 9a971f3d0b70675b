package fault_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Databases of users have rows with these errors. Never edit them; if you reword an error, add a row.
const (
	halfDoneRow = "the handler committed part of its work and then failed; repair its writes before a replay: transaction has ended\nout of paper"
	conflictRow = "event ID reused with different content: type, source or payload differ from what was processed at 2026-12-01T08:00:00Z; " +
		"give each event its own ID, use WithIgnoredFields or WithProtobuf, or compare other content by WithFingerprint"
	rewordedConflictRow = "event ID reused with different content: the type, source or payload doesn't match the event that was processed at 2026-12-01T08:00:00Z; " +
		"if these are different events, give each its own ID; otherwise, adjust the comparison with WithIgnoredFields, WithProtobuf or WithFingerprint"
	uncertainRow = `call "capture/O-\"7\"": the call may have been executed; look it up and settle it with AnswerCall or ForgetCall`
	callRow      = `after call "other/1": idempotency: call "capture/O-8": card declined`
)

func TestFrozenRowsAreRecognised(t *testing.T) {
	t.Parallel()
	type meaning struct {
		isHalfDone, isConflict bool
		call                   string
	}
	for row, want := range map[string]meaning{
		halfDoneRow:              {isHalfDone: true},
		conflictRow:              {isConflict: true},
		rewordedConflictRow:      {isConflict: true},
		"nested: " + conflictRow: {},
		uncertainRow:             {call: `capture/O-"7"`},
		callRow:                  {call: "capture/O-8"},
	} {
		require.Equal(t, want, meaning{fault.IsHalfDone(row), fault.IsConflict(row), fault.ParseCallID(row)}, row)
	}
	require.Equal(t, `call "capture/O-\"7\"": the call may have been executed`, fault.ForOperators(uncertainRow))
	require.Contains(t, halfDoneRow, fault.HalfDoneText, "RetryAll searches for this text with SQL")
}

// During a deployment, older releases read what this one stores.
func TestErrorsMatchTheFrozenRows(t *testing.T) {
	t.Parallel()
	require.Contains(t, halfDoneRow, fault.ErrHalfDone.Error()+": ")
	require.Contains(t, conflictRow, fault.ErrConflict.Error()+": ")
	require.EqualError(t, fault.WithCallID(calls.ID{Name: "capture", Key: `O-"7"`}, fault.ErrUncertain), uncertainRow)
}
