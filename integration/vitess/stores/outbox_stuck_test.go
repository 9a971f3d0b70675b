package stores

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestVitessStuckOutbox(t *testing.T) {
	t.Run("one shard", func(t *testing.T) {
		testStuckOutbox(t, openVitess(t, "").Store, "plain")
	})
	t.Run("two shards", func(t *testing.T) {
		shardKey := sqlstore.WithShardKey(func(*message.Message) string { return "1" })
		store, err := sqltest.OpenStore(t.Context(), twoShards(t, ""), sqlstore.MySQL(), shardKey)
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
		testStuckOutbox(t, store, "numbers")
	})
}

func testStuckOutbox(t *testing.T, store *sqlstore.Store, keyspace string) {
	t.Helper()
	db, table, name := vitessOutbox(t, keyspace)
	total, keyed := outboxtest.Open(t, db, name), outboxtest.Open(t, db, name, outboxtest.ByLetter)
	tx, err := db.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	ctx := outbox.OnShard(outbox.InTx(t.Context(), tx), "1")
	require.NoError(t, total.Publish("labels", message.NewMessageWithContext(ctx, "a1", nil)))
	require.NoError(t, tx.Commit())
	dbtest.ExecuteAll(t, db, "update "+table+" set created_at = '2020-01-01'")
	status := func() string {
		var out strings.Builder
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, []string{"status"}, nil, &out))
		return out.String()
	}
	require.Contains(t, status(), "no instance has reported")

	stop := outboxtest.Forward(t, total, outboxtest.Rejecting("no queue"))
	await.True(t, func() bool { return strings.Contains(status(), "no queue") })
	stop()
	outboxtest.Forward(t, keyed, outboxtest.Rejecting("it's too large; é"))
	await.True(t, func() bool { return strings.Contains(status(), "it's too large; é") })

	require.True(t, outboxtest.Discard(t, store, table, outboxtest.Head(t, store, table).Number))
	await.Value(t, 0, func() int {
		return dbtest.SelectInt(t, db, "select count(*) from idempotency_change where id <> 'owner'")
	})
}
