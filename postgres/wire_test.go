package postgres_test

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func claimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{Key: idempotency.Key{SubscriberID: "shipping", EventID: eventID}, Topic: "orders"}
}

func newMessages(n int) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = message.NewMessage(fmt.Sprint(i), nil)
	}
	return messages
}

func TestRoundTrips(t *testing.T) {
	t.Parallel()
	w := &pgtest.Wire{}
	b := open(t, w.Config(t, 1))
	plain := func() {
		require.NoError(t, pgx.BeginFunc(t.Context(), b.pool, func(tx pgx.Tx) error { return b.write(t.Context(), tx, "plain") }))
	}
	claim := func(eventID string, produced int) func() {
		return func() {
			tx, record, err := b.Claim(t.Context(), claimOf(cmp.Or(eventID, rand.Text()))) // by default, each is new
			require.NoError(t, err)
			if record == nil {
				require.NoError(t, b.write(t.Context(), tx.Raw(), eventID))
				require.NoError(t, tx.Commit(t.Context(), newMessages(produced)))
			}
		}
	}
	for _, prepare := range []func(){plain, claim("prepare", 1), claim("prepare", 1)} {
		prepare()
	}

	require.Equal(t, 3, w.Count(plain), "BEGIN, the statement, COMMIT")
	require.Equal(t, 3, w.Count(claim("", 0)), "BEGIN and the claim, the statement, COMMIT")
	require.Equal(t, 3, w.Count(claim("", 100)), "produced messages go with the COMMIT")
	require.Equal(t, 2, w.Count(claim("prepare", 0)), "BEGIN and the claim, the record and ROLLBACK")
}

func TestDuplicateWritesNothing(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 1))
	tx, _, err := b.Claim(t.Context(), claimOf("1"))
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), newMessages(1)))
	position := func() (lsn string) {
		require.NoError(t, b.pool.QueryRow(t.Context(), "select pg_current_wal_lsn()::text").Scan(&lsn))
		return lsn
	}

	require.Eventually(t, func() bool { // until no other session writes meanwhile
		before := position()
		for range 5 {
			_, record, err := b.Claim(t.Context(), claimOf("1"))
			require.NoError(t, err)
			require.NotNil(t, record)
		}
		return position() == before
	}, 30*time.Second, time.Millisecond, "the WAL grew with each five duplicates")

	var locked int
	require.NoError(t, b.pool.QueryRow(t.Context(), "select count(*) from "+b.schema+".idempotency_claim where xmax <> 0").Scan(&locked))
	require.Zero(t, locked)
}
