package handlertx

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

var (
	errInterrupted = fmt.Errorf("a statement or transaction of the handler was cut off: %w", context.Canceled)
	errLeftOpen    = errors.New("the handler left a transaction open; call Commit or Rollback")
)

// BeforeCommit returns an error if the transaction must not commit even though the handler
// succeeded. It also rolls back savepoints whose context is done, and logs any work that the commit
// will be missing. Stores call it after [Session.End].
func (e *EventTx) BeforeCommit(ctx context.Context) error {
	if e.restartErr != nil {
		return e.restartErr
	}

	e.undoCanceledSavepointsLocked(ctx)
	if e.fatalErr != nil {
		return e.fatalErr
	}
	if e.lostWork.isInterrupted {
		return errInterrupted
	}
	if e.hasUncommittedWritesLocked() {
		return errLeftOpen
	}
	if err := e.checkRaisedLevelLocked(); err != nil {
		return err
	}

	// The handler succeeded, so if it committed the claim itself, Withdraw must leave the claim
	// alone.
	e.mayHaveEnded.Store(false)

	e.levels.begins.record(e.key.SubscriberID, e.spare.startedWithBegin)
	e.logLostWorkLocked(ctx)
	return nil
}

// hasUncommittedWritesLocked reports whether the handler wrote in a savepoint and then left it
// open.
func (e *EventTx) hasUncommittedWritesLocked() bool {
	for _, s := range e.savepoints.open {
		if slices.Contains(e.savepoints.writes[s.firstWrite:], Source{Savepoint: s}) {
			return true
		}
	}
	return false
}

// Withdraw deletes the claim if the handler committed it and then failed, since the event would
// otherwise count as processed. In that case, it returns an error that wraps
// [idempotency.ErrTxEnded]. Stores call it after a rollback, once the connection is back in the
// pool.
func (e *EventTx) Withdraw(ctx context.Context, store idempotency.Operator) error {
	mayHaveCommitted := e.mayHaveEnded.Swap(false)
	if !mayHaveCommitted {
		return nil
	}

	record, err := store.Lookup(ctx, e.key)
	if err != nil {
		return err
	}
	if !e.isOwnClaim(record) {
		return nil
	}

	if err := e.forgetClaims(ctx, store); err != nil {
		return fmt.Errorf("%w: the event counts as processed; delete its claim with Forget before a replay: %w",
			idempotency.ErrTxEnded, err)
	}
	return fmt.Errorf("%w: a replay repeats what the handler wrote before its commit", idempotency.ErrTxEnded)
}

func (e *EventTx) forgetClaims(ctx context.Context, store idempotency.Operator) error {
	if _, err := store.Forget(ctx, e.key); err != nil {
		return err
	}

	for _, other := range e.Others {
		// The timeout on ctx is meant for one event and would run out on a large batch, so each
		// further claim gets its own.
		forgetCtx, cancel := wait.Detached(ctx)
		_, err := store.Forget(forgetCtx, other.Key)
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}
