package stores

import (
	"fmt"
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

func TestVitessOutboxRepair(t *testing.T) {
	t.Run("one shard", func(t *testing.T) {
		testOutboxRepair(t, openVitess(t, "").Store, "plain")
	})
	t.Run("two shards", func(t *testing.T) {
		store, err := sqltest.OpenStore(t.Context(), twoShards(t, ""), sqlstore.MySQL(), sqlstore.WithShardKey(func(*message.Message) string { return "1" }))
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
		testOutboxRepair(t, store, "numbers")
	})
}

// The messages fill two batches, and a handler that doesn't commit has one in the middle.
func testOutboxRepair(t *testing.T, store *sqlstore.Store, keyspace string) {
	t.Helper()
	db, table, name := vitessOutbox(t, keyspace)
	box, aside := outboxtest.Open(t, db, name), table+"_aside"
	publish := func(uuid string, size int) (commit, rollback func() error) {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		ctx := outbox.OnShard(outbox.InTx(t.Context(), tx), uuid)
		require.NoError(t, box.Publish("gone", message.NewMessageWithContext(ctx, uuid, make([]byte, size))))
		return tx.Commit, tx.Rollback
	}
	run := func(args ...string) string {
		var out strings.Builder
		require.NoError(t, operator.Run(t.Context(), store, append(args, "--yes"), nil, &out))
		return out.String()
	}

	commit, _ := publish("large", 7<<20)
	require.NoError(t, commit())
	_, rollback := publish("open", 1)
	uuids := outboxtest.Numbered("a", 210)
	for _, uuid := range uuids {
		commit, _ := publish(uuid, 1)
		require.NoError(t, commit())
	}
	first := fmt.Sprint(dbtest.SelectInt(t, db, "select min(id) from "+table))

	run("correct-outbox", table, first, "--to", "large")
	run("set-aside", table, first)
	require.Contains(t, run("correct-outbox", table, "--topic", "gone", "--to", "labels"), "Corrected 210 messages.")
	require.Contains(t, run("set-aside", table, "--topic", "labels"), "Set aside 210 messages.")
	require.Regexp(t, "(?s)large +"+aside+" +"+first+" +large.*set 211 messages aside", run("status"))
	require.Contains(t, run("resend", aside, "--topic", "labels"), "Resent 210 messages.")
	run("resend", aside, first)

	require.NoError(t, rollback())
	require.Equal(t, 3*211, dbtest.SelectInt(t, db, "select count(*) from idempotency_change where id <> 'owner'"))
	if keyspace == "numbers" {
		require.Equal(t, 1, dbtest.SelectInt(t, db, "select count(*) from "+table+" where shard_key = 'large'"))
	}
	outboxtest.RequireForwarded(t, box, append(uuids, "large")...)
}
