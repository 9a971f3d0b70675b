package postgresql_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Errors of an overloaded or changing database look like errors of the handler.
func TestDatabaseTroubleIsNotTheMessagesFault(t *testing.T) {
	t.Parallel()
	query := func(ctx context.Context, sql string) error {
		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		if err != nil {
			return err
		}
		rows, _ := tx.Query(ctx, sql)
		rows.Close()
		return rows.Err()
	}

	for _, timeout := range []string{"statement_timeout", "lock_timeout"} {
		t.Run("RowLocked/"+timeout, func(t *testing.T) {
			t.Parallel()
			s, events := shoptest.Setup(t, goChannel), shoptest.EventIDs(3)
			s.Exec(t, "create table stock as select 1 as n")
			lock, err := s.Direct.Begin(t.Context())
			require.NoError(t, err)
			defer func() { _ = lock.Rollback(t.Context()) }()
			_, err = lock.Exec(t.Context(), "update stock set n = n")
			require.NoError(t, err)
			var timeouts atomic.Int64
			var isFree atomic.Bool
			i := s.Start(t, shoptest.Plan{
				Options: []idempotency.Option{idempotency.WithRetries(0)},
				Handle: func(ctx context.Context, _ string, _ int) error {
					const update = "update stock set n = n + 1"
					if isFree.Load() { // so that success does not have to beat the timeout
						return query(ctx, update)
					}
					defer timeouts.Add(1)
					return errors.Join(query(ctx, "set local "+timeout+" = 50"), query(ctx, update))
				},
			})

			s.Order(t, events...)
			await.True(t, func() bool { return timeouts.Load() >= int64(2*len(events)) })
			isFree.Store(true)
			require.NoError(t, lock.Rollback(t.Context()))

			s.RequireProcessedOnce(t, i, events...)
			require.Empty(t, s.DeadLetters(t))
			require.Equal(t, 4, s.Count(t, "select n from stock"))
		})
	}

	t.Run("TableChanged", func(t *testing.T) {
		t.Parallel()
		s := shoptest.Setup(t, goChannel)
		s.Exec(t, "create table customer as select 1 as id")
		i := s.Start(t, shoptest.Plan{
			Options: []idempotency.Option{idempotency.WithRetries(0)},
			Handle:  func(ctx context.Context, _ string, _ int) error { return query(ctx, "select * from customer") },
		})
		for n, id := range shoptest.EventIDs(5) {
			s.Order(t, id)
			await.Value(t, 2*(n+1), func() int { return len(s.Effects(t)) })

			s.Exec(t, fmt.Sprintf("alter table customer add column note%d text", n))
		}

		s.RequireProcessedOnce(t, i, shoptest.EventIDs(5)...)
		require.Empty(t, s.DeadLetters(t))
	})

	// As behind PgBouncer. The error of pgx says only "conn closed", and the handler hides that as well.
	t.Run("ConnectionLostInSimpleProtocol", func(t *testing.T) {
		t.Parallel()
		s, events := shoptest.Setup(t, goChannel, func(p *shoptest.Place) { p.Server += "&default_query_exec_mode=simple_protocol" }), shoptest.EventIDs(20)
		i := s.Start(t, shoptest.Plan{
			Options: []idempotency.Option{idempotency.WithRetries(0)},
			Handle: func(ctx context.Context, _ string, try int) error {
				if try > 1 {
					return nil
				}
				s.Network.Cut()
				if s.Write(ctx, "create-label", "lost") != nil {
					return shoptest.ErrPaper
				}
				return nil
			},
		})

		s.Order(t, events...)

		s.RequireProcessedOnce(t, i, events...)
		require.Empty(t, s.DeadLetters(t))
	})
}
