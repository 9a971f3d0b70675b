package postgres_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestWithIsolation(t *testing.T) {
	t.Parallel()
	setup := func(t *testing.T, opts ...postgres.Option) (b backend, err error) {
		t.Helper()
		config := pgtest.Config(t, 3)
		config.ConnConfig.RuntimeParams["default_transaction_isolation"] = string(pgx.RepeatableRead)
		b = open(t, config)
		b.Store, err = postgres.Open(t.Context(), b.pool, append(opts, postgres.WithSchema(b.schema))...)
		return b, err
	}

	t.Run("NeverChangesTheLevel", func(t *testing.T) {
		t.Parallel()
		levels := []pgx.TxIsoLevel{pgx.ReadCommitted, pgx.RepeatableRead, pgx.Serializable}
		for i, named := range levels {
			b, err := setup(t, postgres.WithIsolation(named))
			require.NoError(t, err)

			for j, asked := range levels {
				b.exec(t, "delete from {schema}.idempotency_claim")
				var got []pgx.TxIsoLevel

				err = b.deliver(t, func(ctx context.Context, tx pgx.Tx) error {
					_ = pgx.BeginTxFunc(ctx, b.DB(), pgx.TxOptions{IsoLevel: asked}, func(tx pgx.Tx) error { return b.write(ctx, tx, "label") })
					got = append(got, "")
					return tx.QueryRow(ctx, "show transaction_isolation").Scan(&got[0])
				})

				if j > i {
					require.ErrorContains(t, err, "WithIsolation")
				} else {
					require.NoError(t, err)
				}
				require.Equal(t, []pgx.TxIsoLevel{named}, got)
			}

			b.requireEffects(t, map[string]int{"label": i + 1})
		}
	})

	t.Run("RefusesOtherLevels", func(t *testing.T) {
		t.Parallel()
		for _, level := range []pgx.TxIsoLevel{"", pgx.ReadUncommitted, "serialisable"} {
			_, err := setup(t, postgres.WithIsolation(level, "sell"))

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, "WithIsolation")
		}
	})

	t.Run("RefusesAnEmptySubscriberID", func(t *testing.T) {
		t.Parallel()

		_, err := setup(t, postgres.WithIsolation(pgx.Serializable, ""))

		require.ErrorContains(t, err, "subscriber IDs must not be empty")
	})

	t.Run("LogsASubscriberThatDoesNotExist", func(t *testing.T) {
		t.Parallel()
		b, err := setup(t, postgres.WithIsolation(pgx.ReadCommitted), postgres.WithIsolation(pgx.Serializable, "tickets.sell", "refund"))
		require.NoError(t, err)
		log := &logtest.Log{}
		idem, err := idempotency.New(b.Store, idempotency.WithSubscriberPrefix("tickets."), idempotency.WithLogger(log.Logger()))
		require.NoError(t, err)
		router, err := message.NewRouter(message.RouterConfig{}, nil)
		require.NoError(t, err)
		idem.Install(router)
		for _, name := range []string{"sell", "refund"} {
			router.AddConsumerHandler(name, name, gochannel.NewGoChannel(gochannel.Config{}, nil), func(*message.Message) error { return nil })
		}
		stopped := make(chan error, 1)

		go func() { stopped <- router.Run(t.Context()) }()
		await.Receive(t, router.Running())
		require.NoError(t, router.Close())

		require.NoError(t, await.Receive(t, stopped))
		require.Len(t, log.With("WithIsolation"), 1)
		require.Len(t, log.With("level=ERROR", "WithIsolation", "tickets.refund", "subscriber=refund"), 1)
	})
}
