package handlers

import (
	"context"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestHabitsOnPGX(t *testing.T) {
	t.Parallel()
	execOn := func(db postgres.Pool) handlertest.Exec {
		return func(ctx context.Context, statement string) (int64, error) {
			tag, err := db.Exec(ctx, statement)
			return tag.RowsAffected(), err
		}
	}
	handlertest.Habits(t, server(t), func(s *idempotencytest.Service) handlertest.App {
		pool := newPool(s)
		store, err := postgres.Open(s.Context(), pool)
		require.NoError(s, err)
		db := stdlib.OpenDBFromPool(pool)
		s.Cleanup(func() { _ = db.Close() })
		return handlertest.App{Service: s, Store: store, DB: execOn(store.DB()), Pool: execOn(pool), SQL: db}
	})
}

func TestHabitsOnSQLite(t *testing.T) {
	t.Parallel()
	handlertest.Habits(t, "sqlite", handlertest.OnSQL("", "?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)", sqlstore.SQLite()))
}

// The database's folder is named after the test, and its path ends up in a URI.
func TestSQLiteWorksUnderAnyTestName(t *testing.T) {
	t.Parallel()
	t.Run("#1 is 10%25 off", func(t *testing.T) {
		t.Parallel()
		handlertest.Log(t, "sqlite", onSQLite(func(s *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler {
			var file string
			require.NoError(s, db.QueryRowContext(s.Context(), "select file from pragma_database_list").Scan(&file))
			require.Contains(s, file, "#1_is_10%25_off")

			return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
				_, err := tx.ExecContext(ctx, "insert into label (order_id) values ('O-104')")
				return err
			}
		}), handlertest.OrderPlaced("O-104"))
	})
}

// A handler may give up on its goroutine if it fails, because the retry repeats the work.
func TestGoroutineOfAFailedHandlerIsNoFinding(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, server(t), func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		return s.Handle(store, func(msg *message.Message) error {
			ctx := context.WithoutCancel(msg.Context())
			_, err := store.DB().Exec(msg.Context(), handlertest.TakeStock)
			if err != nil {
				s.Cleanup(func() {
					_, err := store.DB().Exec(ctx, handlertest.TakeStock)
					require.ErrorIs(s, err, idempotency.ErrTxEnded)
				})
			}
			return err
		})
	}, handlertest.OrderPlaced("O-104"))
}

// A forwarder holds the lock only for a moment, so a connection of the test stands for it.
func TestLockOfAForwarderIsNoFinding(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, server(t), func(s *idempotencytest.Service) *message.Router {
		pool, store := open(s)
		db := stdlib.OpenDBFromPool(newPool(s))
		s.Cleanup(func() { _ = db.Close() })
		require.NoError(s, outbox.Migrate(s.Context(), db, outbox.WithDelays()))
		for _, table := range []string{"public.idempotency_outbox", "public.idempotency_outbox_delayed"} {
			_, err := pool.Exec(s.Context(), "select pg_try_advisory_lock(hashtextextended($1, 0))", table)
			require.NoError(s, err)
		}
		return s.Handle(store, idempotency.ConsumerHandler(createLabel))
	}, handlertest.OrderPlaced("O-104"))
}
