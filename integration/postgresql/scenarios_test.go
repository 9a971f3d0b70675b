// Package postgresql runs services that need only PostgreSQL. Their broker is GoChannel or watermill-sql.
package postgresql_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestMain(m *testing.M) { leaktest.Main(m, leaktest.IgnoreRefusedRouters) }

func TestBrokers(t *testing.T) {
	t.Parallel()
	shoptest.Run(t, goChannel, watermillSQL, watermillSQL4)
}

func TestRequeuerOnTheSameRouter(t *testing.T) {
	t.Parallel()
	shoptest.Requeuer(t, shoptest.Setup(t, watermillSQL))
}

// The stores of a program know each other by their tables.
func TestHandlersShareASubscriberID(t *testing.T) {
	t.Parallel()
	s := shoptest.Setup(t, goChannel)
	other, err := postgres.New(t.Context(), s.Direct)
	require.NoError(t, err)
	i := s.NewRouter(t)
	for name, store := range map[string]idempotency.Store{"create-label": s.Store, "notify": other} {
		idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"))
		require.NoError(t, err)
		idem.Install(i.Router, name)
		i.Consume(t, s, name, s.Orders, func(*message.Message) error { return nil })
	}

	ctx, cancel := context.WithTimeout(t.Context(), await.Patience)
	defer cancel()

	err = i.Run(ctx)

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, `share subscriber ID "shipping"`)
}
