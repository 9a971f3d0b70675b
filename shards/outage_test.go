package shards_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

// withSilentShard returns a store whose first shard ignores contexts and answers only after wake.
func withSilentShard(t *testing.T) (_ *shards.Store, wake func()) {
	t.Helper()
	silence, wake := context.WithCancel(t.Context())
	store, err := shards.NewLazy([]string{"absent", "healthy"}, func(_ context.Context, name string) (shards.Shard, error) {
		if name == "absent" {
			<-silence.Done()
		}
		return idempotencytest.NewMemStore(), nil
	}, tenantOf)
	require.NoError(t, err)
	return store, wake
}

func keyOf(eventID string) idempotency.Key {
	return idempotency.Key{SubscriberID: "shipping", EventID: eventID}
}

func commit(ctx context.Context, store *shards.Store, eventID string) error {
	tx, _, err := store.Claim(ctx, idempotency.Claim{Key: keyOf(eventID)})
	if err != nil {
		return err
	}
	return tx.Commit(ctx, nil)
}

func TestSilentShardHidesNoOther(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, wake := withSilentShard(t)
		require.NoError(t, commit(t.Context(), store, "healthy/1"))
		require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: keyOf("healthy/2"), Error: "out of paper"}))
		look := func() string {
			page := httptest.NewRecorder()
			operator.Handler(store, nil).ServeHTTP(page, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil))
			return page.Body.String()
		}

		began := time.Now()
		page := look()

		require.Less(t, time.Since(began), 4*time.Second, "on the test's own clock")
		const timedOut = "failed events: shard &#34;absent&#34;: the shard&#39;s database didn&#39;t respond in time"
		for _, part := range []string{"healthy/2", "<svg", timedOut} {
			require.Contains(t, page, part)
		}
		_, err := store.Failed(t.Context(), "healthy/2", 1)
		require.NoError(t, err)
		require.NoError(t, store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: keyOf("")}))
		deleted, err := store.Purge(t.Context(), "shipping", time.Second)
		require.ErrorContains(t, err, "absent")
		require.EqualValues(t, 1, deleted)

		wake()
		require.NotContains(t, look(), "absent")
	})
}

func TestWaitingClaimsLendTheirSlots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, wake := withSilentShard(t)
		identity, results := store.Identity(), make(chan error, 3)
		deliver := func(eventID string) (hasSlot *atomic.Bool) {
			hasSlot = new(atomic.Bool)
			hasSlot.Store(true)
			ctx := context.WithValue(t.Context(), struct{ IdempotencySlot bool }{}, hasSlot.Store)
			go func() { results <- commit(ctx, store, eventID) }()
			synctest.Wait()
			return hasSlot
		}

		require.False(t, deliver("unknown/1").Load())
		require.ErrorIs(t, <-results, idempotency.ErrSetup)
		first := deliver("absent/1")
		require.True(t, first.Load())
		<-time.After(2 * time.Second)
		require.False(t, first.Load())
		second := deliver("absent/2")
		require.False(t, second.Load(), "the silence is known by now")

		wake()
		require.NoError(t, errors.Join(<-results, <-results))
		require.True(t, first.Load() && second.Load())
		require.Equal(t, identity, store.Identity())
	})
}

// deletingShard counts the keys that it deletes.
type deletingShard struct {
	shards.Shard
	isDown  atomic.Bool
	deleted atomic.Int64
}

func (s *deletingShard) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if s.isDown.Load() {
		return errors.New("connection refused")
	}
	s.deleted.Add(int64(len(keys)))
	return s.Shard.DeleteProduced(ctx, keys)
}

func TestDeletionsDoNotPileUpBehindAShard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		absent, healthy := &deletingShard{Shard: idempotencytest.NewMemStore()}, &deletingShard{Shard: idempotencytest.NewMemStore()}
		absent.isDown.Store(true)
		store, err := shards.New(map[string]shards.Shard{"absent": absent, "healthy": healthy}, tenantOf)
		require.NoError(t, err)
		idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		handle := idem.Middleware(func(*message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessage("label", nil)}, nil
		})

		for i, tenant := range []string{"absent", "healthy", "healthy"} {
			msg := message.NewMessage(fmt.Sprint(tenant, "/", i), nil)
			_, err := handle(msg)
			require.NoError(t, err)
			msg.Ack()
			<-time.After(time.Second)
		}
		absent.isDown.Store(false)
		<-time.After(time.Second)

		require.Equal(t, []int64{1, 2}, []int64{absent.deleted.Load(), healthy.deleted.Load()})
	})
}

func TestMistakesOfOpenBecomeErrors(t *testing.T) {
	t.Parallel()
	store, err := shards.NewLazy([]string{"acme", "globex"}, func(_ context.Context, name string) (shards.Shard, error) {
		if name == "acme" {
			panic("no address")
		}
		return nil, nil
	}, tenantOf)
	require.NoError(t, err)

	_, err = store.Stats(t.Context())

	require.ErrorContains(t, err, `shard "acme": panic: no address`)
	require.ErrorContains(t, err, `shard "globex": the open function passed to NewLazy returned neither`)
}
