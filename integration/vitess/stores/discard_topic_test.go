package stores

import (
	"database/sql"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestVitessDiscardTopic(t *testing.T) {
	t.Run("one shard", func(t *testing.T) {
		testDiscardTopic(t, openVitess(t, "").Store, "plain")
	})
	t.Run("two shards", func(t *testing.T) {
		store, err := sqltest.OpenStore(t.Context(), twoShards(t, ""), sqlstore.MySQL(), sqlstore.WithShardKey(func(*message.Message) string { return "1" }))
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
		testDiscardTopic(t, store, "numbers")
	})
}

// The messages fill several batches, and a handler that doesn't commit has one in the middle.
func testDiscardTopic(t *testing.T, store *sqlstore.Store, keyspace string) {
	t.Helper()
	db, table, name := vitessOutbox(t, keyspace)
	box := outboxtest.Open(t, db, name)
	begin := func(shardKey, topic string, uuids ...string) *sql.Tx {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		ctx := outbox.OnShard(outbox.InTx(t.Context(), tx), shardKey)
		for _, uuid := range uuids {
			require.NoError(t, box.Publish(topic, message.NewMessageWithContext(ctx, uuid, nil)))
		}
		return tx
	}
	require.NoError(t, begin("1", "gone", "first").Commit())
	open := begin("1", "gone", "open")
	kept := outboxtest.Numbered("a", 10)
	for _, uuid := range kept {
		require.NoError(t, begin(uuid, "gone", outboxtest.Numbered("b", 25)...).Commit())
		require.NoError(t, begin(uuid, "Gone", uuid).Commit())
	}

	var out strings.Builder
	err := operator.Run(t.Context(), store, []string{"discard-outbox", "--yes", table, "--topic", "gone"}, nil, &out)

	require.NoError(t, open.Rollback())
	require.NoError(t, err)
	require.Contains(t, out.String(), "Discarded 251 messages.")
	require.Equal(t, 251, dbtest.SelectInt(t, db, "select count(*) from idempotency_change where id <> 'owner'"))
	outboxtest.RequireForwarded(t, box, kept...)
}
