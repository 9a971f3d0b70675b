//go:build docs

package docs

import (
	"context"
	"database/sql/driver"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/XSAM/otelsql"
	"github.com/stretchr/testify/require"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestSpanFilterDropsPollsAndKeepsHandlerQueries(t *testing.T) {
	t.Parallel()
	spans := tracetest.NewSpanRecorder()
	tracing := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	var parkingQueries atomic.Int32
	filter := func(ctx context.Context, method otelsql.Method, query string, args []driver.NamedValue) bool {
		if strings.Contains(query, "idempotency_parked") {
			parkingQueries.Add(1)
		}
		return hasParentSpan(ctx, method, query, args)
	}

	db, err := otelsql.Open("pgx", newPool(t, labelTable).Config().ConnString(),
		otelsql.WithTracerProvider(tracing), otelsql.WithSpanOptions(otelsql.SpanOptions{SpanFilter: filter}))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	store, err := sqlstore.Open(t.Context(), db, sqlstore.PostgreSQL())
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithPause())
	require.NoError(t, err)

	router, broker := newPlainRouter(t), newBlockingBroker()
	idem.Install(router, "create-label")
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(broker, parking.WithoutOrder()), func(msg *message.Message) error {
		ctx, span := tracing.Tracer("shipping").Start(msg.Context(), "create-label")
		defer span.End()
		_, err := store.DB().ExecContext(ctx, "insert into label (order_id) values ('O-104')")
		return err
	})
	run(t, router)

	publishTwice(t, broker)
	parkingQueries.Store(0)
	await.True(t, func() bool { return parkingQueries.Load() >= 2 }, "parking didn't poll")

	var roots []sdktrace.ReadOnlySpan
	for _, span := range spans.Ended() {
		if !span.Parent().IsValid() {
			roots = append(roots, span)
		}
	}
	require.Len(t, roots, 1)
	require.Equal(t, "create-label", roots[0].Name())
	require.Positive(t, roots[0].ChildSpanCount())
}
