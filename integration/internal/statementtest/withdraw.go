package statementtest

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

// The handler commits its claim and then fails. If the claim stayed, a replay would be skipped.
func testWithdrawalIsRetried(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	t.Cleanup(func() { require.NoError(t, db.store.DB().Close()) })
	commit := func(ctx context.Context) error {
		return sqltest.ExecOnDriver(ctx, db.store.DB(), "delete from idempotency_failure where false; commit")
	}
	if d.Is("MySQL") {
		db.exec(t, "create procedure implicit_commit() drop table if exists nothing")
		commit = func(ctx context.Context) error {
			return dbtest.ErrorOf(db.store.DB().ExecContext(ctx, "call implicit_commit()"))
		}
	}

	idem, err := idempotency.New(db.store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	runs := 0
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		runs++
		require.NoError(t, commit(msg.Context()))
		return nil, errors.New("out of paper")
	})

	const failures = 2
	deletions := 0
	db.intercept = func(_ context.Context, query string) (string, error) {
		if strings.Contains(query, "delete") && strings.Contains(query, "idempotency_claim") {
			if deletions++; deletions <= failures {
				return "", errRefused
			}
		}
		return query, nil
	}

	_, err = handle(message.NewMessageWithContext(t.Context(), "1", nil))

	require.Zero(t, db.count(t, "idempotency_claim"), "the event counts as processed")
	require.ErrorIs(t, err, fault.ErrHalfDone)
	require.Equal(t, failures+1, deletions)
	require.Equal(t, 1, runs, "a retry would repeat what the handler has committed")
}
