package postgres_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func claimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{SubscriberID: "shipping", EventID: eventID, Topic: "orders"}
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
	pgtest.Simulate(t, func(t *testing.T) {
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
	})
}

// rollbackTracer notes for each batch that ends with ROLLBACK whether its transaction has an ID, which the first write assigns.
type rollbackTracer struct {
	pgx.QueryTracer
	haveWritten []bool
}

func (r *rollbackTracer) TraceBatchStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	if last := data.Batch.QueuedQueries[data.Batch.Len()-1]; last.SQL == "rollback" {
		data.Batch.QueuedQueries = data.Batch.QueuedQueries[:data.Batch.Len()-1]
		data.Batch.Queue("select pg_current_xact_id_if_assigned() is not null").QueryRow(func(row pgx.Row) error {
			r.haveWritten = append(r.haveWritten, false)
			return row.Scan(&r.haveWritten[len(r.haveWritten)-1])
		})
		data.Batch.QueuedQueries = append(data.Batch.QueuedQueries, last)
	}
	return ctx
}

func (*rollbackTracer) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData) {}
func (*rollbackTracer) TraceBatchEnd(context.Context, *pgx.Conn, pgx.TraceBatchEndData)     {}

func TestDuplicateWritesNothing(t *testing.T) {
	t.Parallel()
	config, tracer := pgtest.Config(t, 1), &rollbackTracer{QueryTracer: multitracer.New()}
	config.ConnConfig.Tracer = tracer
	b := open(t, config)
	tx, _, err := b.Claim(t.Context(), claimOf("1"))
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), newMessages(1)))

	for range 5 {
		_, record, err := b.Claim(t.Context(), claimOf("1"))
		require.NoError(t, err)
		require.NotNil(t, record)
	}

	require.NotEmpty(t, tracer.haveWritten)
	require.NotContains(t, tracer.haveWritten, true)
	var locked int
	require.NoError(t, b.pool.QueryRow(t.Context(), "select count(*) from "+b.schema+".idempotency_claim where xmax <> 0").Scan(&locked))
	require.Zero(t, locked)
}
