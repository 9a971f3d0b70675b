package lostworktest

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// This file has the scenarios of goroutines that outlive their handler.

const writeLate = "insert into effect values ('late')"

// lateWrites returns a function for each way to run writeLate on the store's DB.
func (db database) lateWrites(t *testing.T) map[string]func(ctx context.Context) error {
	if pgxDB, ok := db.db.(*postgres.DB); ok {
		return map[string]func(ctx context.Context) error{
			"Exec": func(ctx context.Context) error { return dbtest.ErrorOf(pgxDB.Exec(ctx, writeLate)) },
			"Query": func(ctx context.Context) error {
				rows, _ := pgxDB.Query(ctx, writeLate+" returning name")
				return dbtest.ErrorOf(pgx.CollectRows(rows, pgx.RowTo[string]))
			},
			"QueryRow": func(ctx context.Context) error {
				return pgxDB.QueryRow(ctx, writeLate+" returning name").Scan(new(string))
			},
			"SendBatch": func(ctx context.Context) error {
				return pgxDB.SendBatch(ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: writeLate}}}).Close()
			},
			"CopyFrom": func(ctx context.Context) error {
				rows := pgx.CopyFromRows([][]any{{"late"}})
				return dbtest.ErrorOf(pgxDB.CopyFrom(ctx, pgx.Identifier{"effect"}, []string{"name"}, rows))
			},
			"Begin": func(ctx context.Context) error {
				return pgx.BeginFunc(ctx, pgxDB, func(tx pgx.Tx) error { return dbtest.ErrorOf(tx.Exec(ctx, writeLate)) })
			},
		}
	}

	prepared, err := db.DB().PrepareContext(t.Context(), writeLate)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, prepared.Close()) })

	return map[string]func(ctx context.Context) error{
		"Exec": func(ctx context.Context) error { return dbtest.ErrorOf(db.DB().ExecContext(ctx, writeLate)) },
		"Query": func(ctx context.Context) error {
			if err := db.DB().QueryRowContext(ctx, writeLate).Scan(); !errors.Is(err, sql.ErrNoRows) {
				return err
			}
			return nil
		},
		"Stmt": func(ctx context.Context) error { return dbtest.ErrorOf(prepared.ExecContext(ctx)) },
		"Conn": func(ctx context.Context) error {
			conn, err := db.DB().Conn(ctx)
			if err != nil {
				return err
			}
			return errors.Join(dbtest.ErrorOf(conn.ExecContext(ctx, writeLate)), conn.Close())
		},
		"BeginTx": func(ctx context.Context) error {
			tx, err := db.DB().BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			return errors.Join(dbtest.ErrorOf(tx.ExecContext(ctx, writeLate)), tx.Commit())
		},
	}
}

// keepContext runs a handler, and returns a detached context of that run.
func (db database) keepContext(t *testing.T, shouldCommit bool) (kept context.Context) {
	err := db.deliver(t, db.middleware(t), func(h handle) {
		kept = context.WithoutCancel(h.ctx) //nolint:fatcontext // The handler runs once.
		if !shouldCommit {
			require.NoError(t, idempotency.MarkRollback(kept, nil))
		}
	})
	require.Equal(t, shouldCommit, err == nil, err)
	return kept
}

func testLateWrites(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	committed, rolledBack := db.keepContext(t, true), db.keepContext(t, false)

	for name, write := range db.lateWrites(t) {
		require.NoError(t, write(committed), name)
		require.ErrorIs(t, write(rolledBack), idempotency.ErrTxEnded, name)

		require.Equal(t, []string{"late"}, db.takeEffects(t), name)
	}
}

func testLateMessages(t *testing.T, d dbtest.Driver) {
	db, broker := open(t, d), outboxtest.NewBroker()
	box := outboxtest.Open(t, db.Pool, outbox.WithDelays())
	publisher, err := outbox.NewPublisher(t.Context(), db.Pool, broker, outbox.WithDelays())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Shutdown()) })
	committed, rolledBack := db.keepContext(t, true), db.keepContext(t, false)
	label := func(ctx context.Context) *message.Message { return message.NewMessageWithContext(ctx, "", nil) }
	canceled, cancel := context.WithCancel(committed)
	cancel()

	for _, to := range []message.Publisher{publisher, box} {
		require.NoError(t, to.Publish("labels", label(committed), label(committed)))
		require.NoError(t, to.Publish("labels", label(canceled)))
		require.NoError(t, to.Publish("labels", label(delay.WithContext(committed, delay.For(time.Hour)))))
		require.ErrorIs(t, to.Publish("labels", label(rolledBack)), idempotency.ErrTxEnded)
		require.Error(t, to.Publish("labels", label(committed), label(rolledBack)))

		// A handler that has kept an earlier event's context would repeat the message in a retry.
		require.Error(t, db.deliver(t, db.middleware(t), func(handle) { _ = to.Publish("labels", label(committed)) }))
	}

	require.Empty(t, broker.Messages, "a late message must not overtake those of its event")
	require.Equal(t, 2, dbtest.SelectInt(t, db.Pool, "select count(*) from idempotency_outbox_delayed"))
	require.Equal(t, 6, outboxtest.Backlog(t, box))
}

// Each goroutine's work lands before, during or after the commit, and the pool has one connection.
func testWorkThatRacesTheCommit(t *testing.T, d dbtest.Driver) {
	const events = 10

	db := open(t, d)
	box := outboxtest.Open(t, db.Pool)
	if db.hasPgxStore() {
		store := db.OpenPgxStore(t, pgtest.Config(t, 1))
		db.store, db.db = store, store.DB()
	} else {
		db.Pool.SetMaxOpenConns(1)
	}
	writes := db.lateWrites(t)
	publish := func(ctx context.Context) error {
		return box.Publish("labels", message.NewMessageWithContext(ctx, "", nil), message.NewMessageWithContext(ctx, "", nil))
	}

	for range events {
		var left sync.WaitGroup
		errs := make(chan error, len(writes)+1)
		require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) {
			ctx := context.WithoutCancel(h.ctx)
			left.Go(func() { errs <- publish(ctx) })
			for _, write := range writes {
				left.Go(func() { errs <- write(ctx) })
			}
			h.exec(readEffects)
		}))

		left.Wait()
		close(errs)
		for err := range errs {
			require.NoError(t, err)
		}
	}

	require.Len(t, db.takeEffects(t), events*len(writes))
	require.Equal(t, events*2, outboxtest.Backlog(t, box))
}

func testTransactionAcrossTheReturn(t *testing.T, d dbtest.Driver) {
	db, log := open(t, d), &logtest.Log{}

	// straddle has a goroutine write in a transaction, both before the handler returns and afterwards.
	straddle := func(writesBefore int, pause time.Duration) (eventErr, writeErr error) {
		var left sync.WaitGroup
		eventErr = db.deliver(t, db.middleware(t, idempotency.WithLogger(log.Logger())), func(h handle) {
			h.ctx = context.WithoutCancel(h.ctx)
			tx := h.begin()
			for range writesBefore {
				tx.write("late")
			}

			left.Go(func() {
				defer tx.commit()
				<-time.After(pause)
				if writeErr = tx.try(writeLate); writeErr == nil {
					writeErr = h.try(readEffects)
				}
			})
		})
		left.Wait()
		return eventErr, writeErr
	}

	for writesBefore := range 2 {
		require.NoError(t, errors.Join(straddle(writesBefore, time.Second)))
		require.Equal(t, slices.Repeat([]string{"late"}, writesBefore+1), db.takeEffects(t))
	}
	require.Empty(t, log.With("level=ERROR"))

	eventErr, writeErr := straddle(0, time.Minute)
	require.NoError(t, eventErr)
	require.ErrorIs(t, writeErr, idempotency.ErrTxEnded)
	require.Len(t, log.With("level=ERROR", "its handler had returned"), 1)

	eventErr, writeErr = straddle(1, time.Minute)
	require.ErrorContains(t, eventErr, "left a transaction open")
	require.ErrorIs(t, writeErr, idempotency.ErrTxEnded)
	require.Empty(t, db.takeEffects(t))

	// The goroutine's rollback undoes nothing that the handler's callback could depend on.
	hasCalledBack := false
	require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) {
		h.ctx = context.WithoutCancel(h.ctx)
		tx := h.begin()
		time.AfterFunc(time.Second, func() { tx.write("undone"); tx.rollback() })

		require.NoError(t, idempotency.AfterCommit(h.ctx, func(context.Context) error { hasCalledBack = true; return nil }))
	}))
	require.True(t, hasCalledBack)
	require.Empty(t, db.takeEffects(t))

	// database/sql ends this transaction along with the handler's context.
	if !db.hasPgxStore() {
		began := time.Now()
		require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) { h.begin().exec(readEffects) }))
		require.Zero(t, time.Since(began), "the commit has waited in simulated time")
	}
}
