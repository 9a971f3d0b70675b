package calls_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// BenchmarkOnce compares an event whose handler uses Once with the same event whose handler makes the call itself. Both take
// turns, and the ratio is that of the medians.
//
// It processes one event at a time, without a broker. The payload is empty, and the handler runs a
// select instead of inserting a row.
func BenchmarkOnce(b *testing.B) {
	for _, latency := range []time.Duration{0, 10 * time.Millisecond, 100 * time.Millisecond} {
		b.Run(fmt.Sprint("provider=", latency), func(b *testing.B) {
			schema, pool := postgres.WithSchema(pgtest.Schema(b)), pgtest.Pool(b, 2)
			require.NoError(b, postgres.Migrate(b.Context(), pool, schema))
			store, err := postgres.New(b.Context(), pool, schema)
			require.NoError(b, err)
			call := idempotency.Call[payment, receipt]{Name: "capture", Do: func(context.Context, string, payment) (receipt, error) {
				if latency > 0 {
					<-time.After(latency)
				}
				return receipt{1}, nil
			}}
			handlers := make(map[string]message.HandlerFunc)
			for name, capture := range map[string]func(context.Context, string, payment) (receipt, error){"once": call.Once, "direct": call.Do} {
				idem, err := idempotency.New(store, idempotency.WithSubscriberID(name))
				require.NoError(b, err)
				handlers[name] = idem.Middleware(idempotency.Handler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
					r, err := capture(ctx, msg.UUID, payment{msg.UUID})
					if err != nil {
						return nil, err
					}
					_, err = tx.Exec(ctx, "select $1::int", r.Charge)
					return nil, err
				}))
			}

			times := make(map[string][]time.Duration)
			for i := 0; b.Loop(); i++ {
				for name, handle := range handlers {
					began := time.Now()
					_, err := handle(message.NewMessage(fmt.Sprint(i), nil))
					require.NoError(b, err)
					times[name] = append(times[name], time.Since(began))
				}
			}
			median := func(name string) float64 {
				slices.Sort(times[name])
				return float64(times[name][len(times[name])/2])
			}
			b.ReportMetric(median("once")/median("direct"), "once/direct")
			b.ReportMetric((median("once")-median("direct"))/1e6, "added-ms")
			b.ReportMetric(0, "ns/op")
		})
	}
}
