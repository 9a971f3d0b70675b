package outbox

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestOutageAfterAFailoverIsNotAnotherDatabase(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		var refusals atomic.Int64
		config := pgtest.Config(t, 1).ConnConfig
		dial := config.DialFunc
		config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
			if refusals.Add(-1) >= 0 {
				return nil, net.ErrClosed
			}
			return dial(ctx, network, address)
		}
		db := stdlib.OpenDB(*config)
		defer func() { require.NoError(t, db.Close()) }()

		inSchema := WithSchema(pgtest.Schema(t))
		require.NoError(t, Migrate(t.Context(), db, inSchema))
		o, err := New(t.Context(), db, inSchema)
		require.NoError(t, err)
		db.SetMaxIdleConns(0)

		check := func(refused int64) (log *logtest.Log, willCheckAgain bool) {
			log = new(logtest.Log)
			refusals.Store(refused)
			o.ForgetServer()
			o.checkedLocations.Store(o.initialLocation, struct{}{})
			o.logIfUnknownLocation(t.Context(), o.initialLocation, log.Logger())
			_, isChecked := o.checkedLocations.Load(o.initialLocation)
			return log, !isChecked
		}

		log, _ := check(5)
		require.Empty(t, log.All())

		log, willCheckAgain := check(1e6)
		require.Empty(t, log.With("another database"))
		require.Len(t, log.With("can't check which database"), 1)
		require.True(t, willCheckAgain)
	})
}
