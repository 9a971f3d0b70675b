package idempotencytest_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func TestMemStore(t *testing.T) {
	t.Parallel()

	storetest.Run(t, func(*testing.T) storetest.Backend {
		store := idempotencytest.NewMemStore()
		return storetest.Backend{
			Store: store,
			Write: func(_ context.Context, tx any, effect string) error { return tx.(*idempotencytest.MemTx).Write(effect) },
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

	t.Run("LosesTheAnswerToCommit", func(t *testing.T) {
		t.Parallel()
		store, lost := idempotencytest.NewMemStore(), errors.New("unexpected EOF")
		store.FailCommit(lost)
		claim := idempotency.Claim{SubscriberID: "shipping", EventID: "1"}
		tx, _, err := store.Claim(t.Context(), claim)
		require.NoError(t, err)

		err = tx.Commit(t.Context(), nil)

		require.ErrorIs(t, err, lost)
		_, record, err := store.Claim(t.Context(), claim)
		require.NoError(t, err)
		require.NotNil(t, record)
	})

	t.Run("HasAnExampleOfAnAnswer", func(t *testing.T) {
		t.Parallel()
		store := idempotencytest.NewMemStore()
		call := func(name, key string) idempotency.CallIntent {
			return idempotency.CallIntent{Name: name, Key: key}
		}
		_, err := store.EndCall(t.Context(), call("capture", "1"), []byte(`{"charge":"ch_1"}`))
		require.NoError(t, err)
		_, err = store.EndCall(t.Context(), call("refund", "1"), []byte(`{}`))
		require.NoError(t, err)
		_, err = store.BeginCall(t.Context(), call("capture", "2"))
		require.NoError(t, err)

		record, err := store.LookupCall(t.Context(), call("capture", "2").CallID)

		require.NoError(t, err)
		require.JSONEq(t, `{"charge":"ch_1"}`, string(record.Example))
	})
}

func TestMemStoreListsNothingWithoutAPositiveLimit(t *testing.T) {
	t.Parallel()

	ctx := t.Context()
	store := idempotencytest.NewMemStore()
	tx, _, err := store.Claim(ctx, idempotency.Claim{SubscriberID: "shipping", EventID: "1"})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(ctx, []*message.Message{message.NewMessage("2", nil)}))
	_, err = store.BeginCall(ctx, idempotency.CallIntent{Name: "capture", Key: "1"})
	require.NoError(t, err)
	require.NoError(t, store.SaveFailure(ctx, idempotency.FailedEvent{}))

	for _, limit := range []int{-1, 0} {
		calls, err := store.OpenCalls(ctx, "", 0, limit)
		require.NoError(t, err)
		require.Empty(t, calls)

		counts, err := store.Activity(ctx, "shipping", time.Hour, limit)
		require.NoError(t, err)
		require.Empty(t, counts)

		unpublished, err := store.Unpublished(ctx, "shipping", 0, limit)
		require.NoError(t, err)
		require.Empty(t, unpublished)

		failed, err := store.Failed(ctx, "", limit)
		require.NoError(t, err)
		require.Empty(t, failed)
	}
}
