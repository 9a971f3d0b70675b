package postgres_test

import (
	"cmp"
	"context"
	"errors"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// flakyClaims fails one call to a store.
type flakyClaims struct {
	handlertx.ClaimStore
	untilFailure int

	// losesResponse lets a failed deletion take effect.
	losesResponse bool
}

func (s *flakyClaims) fails() bool {
	s.untilFailure--
	return s.untilFailure == 0
}

func (s *flakyClaims) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	if s.fails() {
		return nil, nil, io.EOF
	}
	return s.ClaimStore.Claim(ctx, c)
}

func (s *flakyClaims) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	if s.fails() {
		return nil, io.EOF
	}
	return s.ClaimStore.Lookup(ctx, key)
}

func (s *flakyClaims) Forget(ctx context.Context, key idempotency.Key) (bool, error) {
	if !s.fails() {
		return s.ClaimStore.Forget(ctx, key)
	}
	if s.losesResponse {
		_, _ = s.ClaimStore.Forget(ctx, key)
	}
	return false, io.EOF
}

// endedConn is the connection of a transaction that has ended.
type endedConn struct {
	handlertx.Conn
	claimedAt time.Time
}

func (c endedConn) ClaimedAt() time.Time { return c.claimedAt }

func TestWithdrawalOfABatchResumesAfterEachFailure(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		store := open(t, pgtest.Config(t, 1)).Store
		var batch []idempotency.Claim
		for _, id := range []string{"a", "b", "c"} {
			batch = append(batch, idempotency.Claim{SubscriberID: "shipping", EventID: id})
		}

		commit := func() (claimedAt time.Time) {
			tx, records, err := store.ClaimBatch(t.Context(), batch)
			require.NoError(t, err)
			require.NotNil(t, tx)
			require.NoError(t, tx.Commit(t.Context(), nil))
			require.Nil(t, cmp.Or(records...), "the previous withdrawal has left a claim")
			return tx.(idempotency.TimedTx).ClaimedAt()
		}
		failedTx := func(claimedAt time.Time, isLost bool) *handlertx.EventTx {
			session := &handlertx.Session{Judge: sqlstate.Fault}
			e := (&handlertx.Levels{}).NewEventTx(batch[0].Key, session, endedConn{claimedAt: claimedAt}, nil)
			e.Others = batch[1:]
			e.Expose()
			if isLost {
				e.NoteConnectionLost()
			}
			return e
		}

		// One call finds the commit, and then each claim is looked up and deleted.
		for call := 1; call <= 1+2*len(batch); call++ {
			for _, isLost := range []bool{false, true} {
				e := failedTx(commit(), isLost)
				flaky := &flakyClaims{ClaimStore: store, untilFailure: call, losesResponse: isLost}

				err := e.Withdraw(t.Context(), flaky)
				require.ErrorIs(t, err, fault.ErrUnsettled, "call %d", call)
				require.ErrorIs(t, err, io.EOF)
				require.Equal(t, call > 1, errors.Is(err, idempotency.ErrTxEnded))

				err = e.Withdraw(t.Context(), flaky)
				require.ErrorIs(t, err, idempotency.ErrTxEnded)
				require.NotErrorIs(t, err, fault.ErrUnsettled)

				flaky.untilFailure = 1
				require.NoError(t, e.Withdraw(t.Context(), flaky), "nothing is left to ask")
			}
		}

		claimedAt := commit()
		for _, isLost := range []bool{false, true} {
			earlier := failedTx(claimedAt.Add(-time.Second), isLost)
			require.NoError(t, earlier.Withdraw(t.Context(), store), "another delivery has committed the claims")
		}

		succeeded := failedTx(claimedAt, false)
		require.NoError(t, succeeded.BeforeCommit(t.Context()))
		require.ErrorIs(t, succeeded.RolledBack(io.EOF), idempotency.ErrRolledBack)
		require.NoError(t, succeeded.Withdraw(t.Context(), store), "a handler that did all its work keeps its claims")
	})
}
