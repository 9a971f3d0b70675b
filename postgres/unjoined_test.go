package postgres_test

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestStatementWithoutContext(t *testing.T) {
	t.Parallel()
	b, other := open(t, pgtest.Config(t, 4)), open(t, pgtest.Config(t, 2))
	log, unrelated := &logtest.Log{}, t.Context()
	write := func(ctx context.Context) error { return b.writeAll(ctx, b.DB()) }
	read := func(from backend) error { return from.DB().QueryRow(unrelated, "select 1").Scan(nil) }
	subscribe := func(name string, handler func(ctx context.Context) error) func() error {
		idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(name), idempotency.WithRetries(0),
			idempotency.WithLogger(log.Logger()))
		require.NoError(t, err)
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, handler(msg.Context()) })
		return func() error {
			_, err := handle(message.NewMessage(watermill.NewUUID(), nil))
			return err
		}
	}
	beside := func(run func() error) error {
		done := make(chan error)
		go func() { done <- run() }()
		return <-done
	}
	correct := subscribe("correct", write)
	call := idempotency.Call[int, int]{Name: "call", Do: func(ctx context.Context, _ string, _ int) (int, error) { return 0, write(ctx) }}

	for name, handler := range map[string]func(ctx context.Context) error{
		"no-database":  func(context.Context) error { return nil },
		"job-beside":   func(context.Context) error { return beside(func() error { return write(unrelated) }) },
		"after-commit": func(ctx context.Context) error { return idempotency.AfterCommit(ctx, write) },
		"pool":         func(context.Context) error { return b.writeAll(unrelated, b.pool) },
		"other-read":   func(context.Context) error { return read(other) },
		"call":         func(ctx context.Context) error { _, err := call.Once(ctx, "1", 0); return err },
	} {
		require.NoError(t, subscribe(name, handler)(), name)
		require.Empty(t, log.With("without the message's context"), name)
	}

	reader := subscribe("reader", func(context.Context) error { return read(b) })
	require.NoError(t, errors.Join(reader(), reader()))
	require.Len(t, log.With("without the message's context", "subscriber=reader", "postgres/unjoined_test.go:"), 1)

	b.exec(t, "delete from {schema}.effect")
	for name, handler := range map[string]func(ctx context.Context) error{
		"other-store": func(context.Context) error { return other.writeAll(unrelated, other.DB()) },
		"swallowed":   func(ctx context.Context) error { _ = write(unrelated); return write(ctx) },
		"all":         func(context.Context) error { return write(unrelated) },
		"some":        func(ctx context.Context) error { return errors.Join(write(ctx), write(unrelated)) },
		"panic":       func(context.Context) error { _ = write(unrelated); panic("boom") },
	} {
		require.Regexp(t, `postgres/db_test.go:\d+: a handler's write needs the message's context`, subscribe(name, handler)(), name)
	}
	b.requireEffects(t, map[string]int{})
	other.requireEffects(t, map[string]int{})

	for name, deliverOther := range map[string]func() error{"nested": correct, "parallel": func() error { return beside(correct) }} {
		err := subscribe(name, func(context.Context) error {
			_ = write(unrelated)
			require.NoError(t, deliverOther(), "the correct handler isn't blamed")
			return nil
		})()

		require.ErrorContains(t, err, "needs the message's context", name)
	}
	require.Empty(t, log.With("without the message's context", "subscriber=correct"))
}

func TestEachMethodRefusesAWriteToAnotherStore(t *testing.T) {
	t.Parallel()
	b, other := open(t, pgtest.Config(t, 2)), open(t, pgtest.Config(t, 2))
	db, insert := other.DB(), "insert into "+other.schema+".effect values ('label') returning name"

	for name, write := range map[string]func(ctx context.Context) error{
		"QueryRow": func(ctx context.Context) error { return db.QueryRow(ctx, insert).Scan(nil) },
		"Query": func(ctx context.Context) error {
			rows, _ := db.Query(ctx, insert)
			_, err := pgx.CollectRows(rows, pgx.RowTo[string])
			return err
		},
		"CopyFrom": func(ctx context.Context) error {
			_, err := db.CopyFrom(ctx, pgx.Identifier{other.schema, "effect"}, []string{"name"}, pgx.CopyFromRows([][]any{{"label"}}))
			return err
		},
		"SendBatch": func(ctx context.Context) error {
			batch := &pgx.Batch{}
			batch.Queue("select 1")
			batch.Queue(insert)
			return db.SendBatch(ctx, batch).Close()
		},
		"Savepoint": func(ctx context.Context) error {
			return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
				return pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error { return savepoint.QueryRow(ctx, insert).Scan(nil) })
			})
		},
	} {
		idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID(name), idempotency.WithRetries(0),
			idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)

		_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, write(msg.Context()) })(message.NewMessage("1", nil))

		require.Regexp(t, `postgres/unjoined_test.go:\d+: a handler can't write through the DB of another store`, err, name)
	}
	other.requireEffects(t, map[string]int{})
}
