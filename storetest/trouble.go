package storetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

var troubleTests = []test{
	{"ErrorsOfTheHandlerAreItsOwn", testHandlerErrors},
	{"IgnoredStatementErrorIsNotCommitted", testAborted},
	{"HandlerEndsTheTransaction", testEndedByHand},
	{"LostConnection", testDisconnected},
	{"TransactionIsRefusedAfterItsEnd", testUseAfterEnd},
	{"CommitReportsTheTruthWhenItsContextHasEnded", testCancelledCommit},
}

// testHandlerErrors uses errors that look like those of a lost database, on a healthy connection.
func testHandlerErrors(t *testing.T, s *suite) {
	truncated := json.NewDecoder(strings.NewReader(`{"id":`)).Decode(new(any))
	for _, err := range []error{
		errors.New("out of paper"),
		truncated, io.EOF, io.ErrUnexpectedEOF,
		context.Canceled, context.DeadlineExceeded,
		&url.Error{Op: "Post", URL: "https://example.com", Err: &net.OpError{Op: "dial", Err: errors.New("no such host")}},
	} {
		tx := s.requireNew(t, claimOf("1"))
		s.write(t, tx, "label")

		require.NoError(t, tx.Rollback(bounded(t)))

		require.Equal(t, idempotency.FaultHandler, tx.Fault(fmt.Errorf("handler: %w", err)), "%v", err)
	}
}

func testAborted(t *testing.T, s *suite) {
	if s.Abort == nil {
		t.Skip("Backend.Abort is nil")
	}
	tx := s.requireNew(t, claimOf("1"))
	s.write(t, tx, "label")
	require.NoError(t, s.Abort(bounded(t), tx.Raw()))

	err := tx.Commit(bounded(t), nil)

	require.ErrorIs(t, err, idempotency.ErrRolledBack)
	require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
	s.requireEffects(t)
	s.process(t, claimOf("1"))
}

func testEndedByHand(t *testing.T, s *suite) {
	if len(s.EndByHand) == 0 {
		t.Skip("Backend.EndByHand is empty")
	}
	for how, end := range s.EndByHand {
		c := claimOf(how)
		tx := s.requireNew(t, c)
		require.NoError(t, end(bounded(t), tx.Raw()), how)
		err := tx.Commit(bounded(t), []*message.Message{newMessage("1", nil, nil)})
		require.ErrorIs(t, err, idempotency.ErrTxEnded, how)
		require.Equal(t, idempotency.FaultHandler, tx.Fault(err), how)

		r := s.claim(bounded(t), c)

		require.NoError(t, r.err, how)
		if r.record != nil {
			require.Len(t, r.record.Produced, 1, "%s committed the claim, so the duplicate needs what the handler returned", how)
			continue
		}
		require.NoError(t, r.tx.Commit(bounded(t), nil), how)
		require.Empty(t, s.requireDuplicate(t, c).Produced, "%s rolled back what the handler returned", how)
	}
	for how, end := range s.EndByHand {
		tx := s.requireNew(t, claimOf(how+", then an error"))
		require.NoError(t, end(bounded(t), tx.Raw()), how)
		if err := tx.Rollback(bounded(t)); err != nil {
			require.ErrorIs(t, err, idempotency.ErrTxEnded, how)
		}
	}
}

func testDisconnected(t *testing.T, s *suite) {
	if s.Disconnect == nil {
		t.Skip("Backend.Disconnect is nil")
	}
	cause := errors.New("an error that hides the cause")

	tx := s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(bounded(t), tx.Raw()))
	err := tx.Commit(bounded(t), nil)
	require.Error(t, err)
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))

	tx = s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(bounded(t), tx.Raw()))
	require.Error(t, s.Write(bounded(t), tx.Raw(), "label"))
	_ = tx.Rollback(bounded(t))
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(cause), "a statement failed")

	tx = s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(bounded(t), tx.Raw()))
	_ = tx.Rollback(bounded(t))
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(cause), "nobody used the connection since it was lost")

	s.process(t, claimOf("1"))
	s.requireEffects(t, "1")
}

func testUseAfterEnd(t *testing.T, s *suite) {
	committed := s.requireNew(t, claimOf("committed"))
	kept := []any{committed.Raw()}
	require.NoError(t, committed.Commit(bounded(t), nil))
	rolledBack := s.requireNew(t, claimOf("rolled back"))
	kept = append(kept, rolledBack.Raw())
	require.NoError(t, rolledBack.Rollback(bounded(t)))

	for _, raw := range kept {
		require.Error(t, s.Write(bounded(t), raw, "too late"))
	}

	s.requireEffects(t)
}

func testCancelledCommit(t *testing.T, s *suite) {
	tx := s.requireNew(t, claimOf("1"))
	s.write(t, tx, "label")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	err := tx.Commit(ctx, nil)

	r := s.claim(bounded(t), claimOf("1"))
	require.NoError(t, r.err)
	if r.record != nil {
		require.NotErrorIs(t, err, idempotency.ErrRolledBack, "the claim is committed")
		s.requireEffects(t, "label")
		return
	}
	require.Error(t, err, "nothing is committed")
	require.NoError(t, r.tx.Rollback(bounded(t)))
	s.requireEffects(t)
}
