package shards_test

import (
	"context"
	"errors"
	"io/fs"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/shards"
)

// taggedShard cannot be the key of a map.
type taggedShard struct {
	shards.Shard
	tags []string
}

func tenants(t *testing.T) *shards.Store {
	t.Helper()
	store, err := shards.New(map[string]shards.Shard{
		"acme":   taggedShard{idempotencytest.NewMemStore(), []string{"trial"}},
		"globex": idempotencytest.NewMemStore(),
	}, tenantOf)
	require.NoError(t, err)
	return store
}

func TestDeletesInWrappedShards(t *testing.T) {
	t.Parallel()
	store, keys := tenants(t), []idempotency.Key{{SubscriberID: "s", EventID: "acme/1"}, {SubscriberID: "s", EventID: "globex/1"}}
	for _, key := range keys {
		tx, _, err := store.Claim(t.Context(), idempotency.Claim{Key: key})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage("label", nil)}))
	}

	require.NoError(t, store.DeleteProduced(t.Context(), keys))

	left, err := store.Unpublished(t.Context(), "", 0, 10)
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestKeepsFailuresWithoutAnEventID(t *testing.T) {
	t.Parallel()
	store, key := tenants(t), idempotency.Key{SubscriberID: "s"}

	require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Refused}))

	existed, err := store.ForgetFailure(t.Context(), key)
	require.NoError(t, err)
	require.True(t, existed)
}

func TestFindsNothingInUnknownShards(t *testing.T) {
	t.Parallel()
	store := tenants(t)

	record, lookupErr := store.Lookup(t.Context(), idempotency.Key{SubscriberID: "s", EventID: "initech/1"})
	records, findErr := store.Find(t.Context(), "initech/1")
	call, callErr := store.LookupCall(t.Context(), idempotency.CallID{Name: "capture", Key: "initech/1"})

	require.NoError(t, errors.Join(lookupErr, findErr, callErr))
	require.Nil(t, record)
	require.Empty(t, records)
	require.Nil(t, call)
}

func TestNegativeLimitReturnsNothing(t *testing.T) {
	t.Parallel()
	store, ctx := tenants(t), t.Context()
	failure := idempotency.FailedEvent{SubscriberID: "s", EventID: "acme/1", Outcome: idempotency.Failed}
	require.NoError(t, store.SaveFailure(ctx, failure))

	for name, list := range map[string]func() (any, error){
		"Failed":      func() (any, error) { return store.Failed(ctx, "", -1) },
		"OpenCalls":   func() (any, error) { return store.OpenCalls(ctx, "", 0, -1) },
		"Unpublished": func() (any, error) { return store.Unpublished(ctx, "", 0, -1) },
		"Activity":    func() (any, error) { return store.Activity(ctx, "s", time.Hour, -1) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var results any
			var err error

			require.NotPanics(t, func() { results, err = list() })

			require.NoError(t, err)
			require.Empty(t, results)
		})
	}
}

func TestOpenThatReturnsANilPointerAsItsError(t *testing.T) {
	t.Parallel()
	open := func(context.Context, string) (shards.Shard, error) { return nil, (*fs.PathError)(nil) }
	store, err := shards.NewLazy([]string{"acme"}, open, tenantOf)
	require.NoError(t, err)

	_, err = store.Stats(t.Context())

	require.ErrorContains(t, err, "a nil *fs.PathError was returned")
}
