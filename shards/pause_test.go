package shards_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

type downShard struct{ shards.Shard }

func (downShard) Lookup(context.Context, idempotency.Key) (*idempotency.Record, error) {
	return nil, errors.New("connection refused")
}

func TestPauseOutlastsChangesOfShards(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		acme, globex, added := idempotencytest.NewMemStore(), idempotencytest.NewMemStore(), idempotencytest.NewMemStore()
		storeOf := func(all map[string]shards.Shard) *shards.Store {
			store, err := shards.New(all, func(id string) string { return id[:strings.Index(id, "/")] })
			require.NoError(t, err)
			return store
		}
		run := func(command string) error {
			store := operator.WithLogger(storeOf(map[string]shards.Shard{"acme": acme, "globex": globex}), watermill.NopLogger{})
			return operator.Run(t.Context(), store, []string{command, "--yes", "shipping"}, nil, t.Output())
		}
		isPaused := func(a, b shards.Shard) (bool, error) {
			record, err := storeOf(map[string]shards.Shard{"a": a, "b": b}).Lookup(t.Context(), idempotency.Key(pause.Key("shipping")))
			return record != nil, err
		}
		requirePaused := func(want bool) {
			for _, pair := range [][2]shards.Shard{{added, acme}, {downShard{}, globex}, {acme, downShard{}}} {
				is, err := isPaused(pair[0], pair[1])
				require.NoError(t, err)
				require.Equal(t, want, is)
			}
		}

		require.ErrorContains(t, run("pause"), "doesn't enforce the pause")
		requirePaused(true)
		require.NoError(t, run("resume"))
		requirePaused(false)

		_, err := isPaused(downShard{}, downShard{})
		require.ErrorContains(t, err, "connection refused")
	})
}

func TestLookForAPauseLeavesLazyShardsClosed(t *testing.T) {
	t.Parallel()
	var opened []string
	store, err := shards.NewLazy([]string{"acme", "globex"}, func(_ context.Context, name string) (shards.Shard, error) {
		opened = append(opened, name)
		return idempotencytest.NewMemStore(), nil
	}, tenantOf)
	require.NoError(t, err)
	_, err = store.Shard(t.Context(), "globex")
	require.NoError(t, err)

	_, err = store.Lookup(t.Context(), idempotency.Key(pause.Key("shipping")))

	require.NoError(t, err)
	require.Equal(t, []string{"globex"}, opened)
}
