package storetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// faultTests check how a transaction behaves when something goes wrong, and whether
// [idempotency.Tx.Fault] blames the handler or the database.
var faultTests = []testCase{
	{name: "ErrorsOfTheHandlerAreItsOwn", run: testHandlerErrors},
	{name: "IgnoredStatementErrorIsNotCommitted", run: testAborted},
	{name: "HandlerEndsTheTransaction", run: testEndedByHand},
	{name: "LostConnection", run: testDisconnected},
	{name: "TransactionIsRefusedAfterItsEnd", run: testUseAfterEnd},
	{name: "CommitReportsTheTruthWhenItsContextHasEnded", run: testCancelledCommit},
}

// testHandlerErrors checks that the handler is blamed as long as the connection is healthy, even if
// its error looks like a database outage.
func testHandlerErrors(t *testing.T, s *suite) {
	truncatedJSONErr := json.NewDecoder(strings.NewReader(`{"id":`)).Decode(new(any))
	dialErr := &net.OpError{Op: "dial", Err: errors.New("no such host")}
	handlerErrs := []error{
		errors.New("out of paper"),
		truncatedJSONErr,
		io.EOF,
		io.ErrUnexpectedEOF,
		context.Canceled,
		context.DeadlineExceeded,
		&url.Error{Op: "Post", URL: "https://example.com", Err: dialErr},
	}

	for _, err := range handlerErrs {
		tx := s.requireNew(t, claimOf("1"))
		s.write(t, tx, sampleEffect)

		require.NoError(t, tx.Rollback(timeoutCtx(t)))

		require.Equal(t, idempotency.FaultHandler, tx.Fault(fmt.Errorf("handler: %w", err)), "%v", err)
	}
}

func testAborted(t *testing.T, s *suite) {
	if s.Abort == nil {
		t.Skip("Backend.Abort is nil")
	}

	tx := s.requireNew(t, claimOf("1"))
	s.write(t, tx, sampleEffect)
	require.NoError(t, s.Abort(timeoutCtx(t), tx.Raw()))

	err := tx.Commit(timeoutCtx(t), nil)

	require.ErrorIs(t, err, idempotency.ErrRolledBack)
	require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
	s.requireNoEffects(t)
	s.process(t, claimOf("1"))
}

func testEndedByHand(t *testing.T, s *suite) {
	if len(s.EndByHand) == 0 {
		t.Skip("Backend.EndByHand is empty")
	}

	methods := slices.Sorted(maps.Keys(s.EndByHand))
	for _, method := range methods {
		checkCommitAfterEndByHand(t, s, method)
	}
	for _, method := range methods {
		checkRollbackAfterEndByHand(t, s, method)
	}
}

// checkCommitAfterEndByHand simulates a handler that ends its transaction by the named method and
// then returns a message. The message must be stored if and only if the claim was committed.
func checkCommitAfterEndByHand(t *testing.T, s *suite, method string) {
	claim := claimOf(method)
	tx := s.requireNew(t, claim)
	require.NoError(t, s.EndByHand[method](timeoutCtx(t), tx.Raw()), method)

	err := tx.Commit(timeoutCtx(t), []*message.Message{newMessage("1", nil, nil)})
	require.ErrorIs(t, err, idempotency.ErrTxEnded, method)
	require.Equal(t, idempotency.FaultHandler, tx.Fault(err), method)

	result := s.claimWithRetries(timeoutCtx(t), claim)
	require.NoError(t, result.err, method)
	if result.record != nil {
		require.Len(t, result.record.Produced, 1,
			"EndByHand[%q] committed the claim, so the store must also save the handler's returned message", method)
		return
	}

	require.NoError(t, result.tx.Commit(timeoutCtx(t), nil), method)
	require.Empty(t, s.requireDuplicate(t, claim).Produced,
		"EndByHand[%q] rolled back the claim, so the store must not save the handler's returned message", method)
}

// checkRollbackAfterEndByHand simulates a handler that ends its transaction by the named method and
// then fails. Rollback may either succeed or report that the transaction has ended.
func checkRollbackAfterEndByHand(t *testing.T, s *suite, method string) {
	tx := s.requireNew(t, claimOf(method+", then an error"))
	require.NoError(t, s.EndByHand[method](timeoutCtx(t), tx.Raw()), method)

	if err := tx.Rollback(timeoutCtx(t)); err != nil {
		require.ErrorIs(t, err, idempotency.ErrTxEnded, method)
	}
}

// testDisconnected checks that a lost connection is blamed on the database, whichever operation
// runs into it first. Errors from Rollback are ignored, since it may fail without a connection.
func testDisconnected(t *testing.T, s *suite) {
	if s.Disconnect == nil {
		t.Skip("Backend.Disconnect is nil")
	}

	handlerErr := errors.New("an error that hides the cause")

	// Commit is the first to use the lost connection.
	tx := s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(timeoutCtx(t), tx.Raw()))
	err := tx.Commit(timeoutCtx(t), nil)
	require.Error(t, err)
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))

	// The handler is the first to use it, and doesn't wrap the driver's error.
	tx = s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(timeoutCtx(t), tx.Raw()))
	require.Error(t, s.Write(timeoutCtx(t), tx.Raw(), sampleEffect))
	_ = tx.Rollback(timeoutCtx(t))
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(handlerErr),
		"Fault must return FaultDatabase after a write fails on a lost connection, whatever error the handler returns")

	// Rollback is the first to use it.
	tx = s.requireNew(t, claimOf("1"))
	require.NoError(t, s.Disconnect(timeoutCtx(t), tx.Raw()))
	_ = tx.Rollback(timeoutCtx(t))
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(handlerErr),
		"Fault must return FaultDatabase for a lost connection, even if Rollback was the first call to use it")

	s.process(t, claimOf("1"))
	s.requireEffects(t, "1")
}

func testUseAfterEnd(t *testing.T, s *suite) {
	committed := s.requireNew(t, claimOf("committed"))
	ended := []any{committed.Raw()}
	require.NoError(t, committed.Commit(timeoutCtx(t), nil))

	rolledBack := s.requireNew(t, claimOf("rolled back"))
	ended = append(ended, rolledBack.Raw())
	require.NoError(t, rolledBack.Rollback(timeoutCtx(t)))

	for _, raw := range ended {
		require.Error(t, s.Write(timeoutCtx(t), raw, "too late"))
	}

	s.requireNoEffects(t)
}

// testCancelledCommit calls Commit with a canceled context. The store may commit or roll back, but
// what it returns must not contradict what happened.
func testCancelledCommit(t *testing.T, s *suite) {
	tx := s.requireNew(t, claimOf("1"))
	s.write(t, tx, sampleEffect)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	err := tx.Commit(ctx, nil)

	result := s.claimWithRetries(timeoutCtx(t), claimOf("1"))
	require.NoError(t, result.err)
	if result.record != nil {
		require.NotErrorIs(t, err, idempotency.ErrRolledBack, "Commit returned ErrRolledBack, but the claim was committed")
		s.requireEffects(t, sampleEffect)
		return
	}

	require.Error(t, err, "Commit returned nil, but the claim wasn't committed")
	require.NoError(t, result.tx.Rollback(timeoutCtx(t)))
	s.requireNoEffects(t)
}
