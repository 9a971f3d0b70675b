package parking_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestCutConnectionDoesNotHideTheEventsOfAHandlerThatIsLeftOut(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		var cutter namesCutter
		config := pgtest.Config(t, 3)
		config.ConnConfig.Tracer = &cutter
		s, orders := newShopOn(t, config), newFeed(t)
		stop := s.run(s.handler("ship", parking.Wrap(orders, s.options...), s.failing("a1", errBroken)))
		orders.send("a1")
		stop()
		s.middleware = []idempotency.Option{idempotency.WithHandlers(func(string) bool { return false })}
		cutter.isArmed.Store(true)

		s.run(s.handler("ship", parking.Wrap(newFeed(t)), succeed))

		require.False(t, cutter.isArmed.Load(), "nothing was cut")
		require.Len(t, s.log.With("left out has parked events"), 1)
	})
}

// namesCutter closes the socket under the next query for parking's names.
type namesCutter struct{ isArmed atomic.Bool }

func (c *namesCutter) TraceQueryStart(ctx context.Context, conn *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if strings.Contains(query.SQL, "idempotency_parked_name") && c.isArmed.Swap(false) {
		_ = conn.PgConn().Conn().Close()
	}
	return ctx
}

func (*namesCutter) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
