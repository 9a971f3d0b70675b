package metrics_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/expfmt"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/metrics"
)

func scrapeCalls(t *testing.T, m *metrics.Metrics) string {
	t.Helper()
	text, err := testutil.CollectAndFormat(m, expfmt.TypeTextPlain, "idempotency_call_seconds", "idempotency_attempts_total")
	require.NoError(t, err)
	return string(text)
}

func TestForMeasuresCalls(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		idem, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberID("billing"))
		require.NoError(t, err)
		m := metrics.For(idem)
		capture := idempotency.Call[int, int]{Name: "capture", Do: func(context.Context, string, int) (int, error) {
			<-time.After(2 * time.Second)
			return 1, nil
		}}
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := capture.Once(msg.Context(), "ann@example.com", 1)
			return nil, err
		})

		for _, id := range []string{"1", "2"} {
			_, err = handle(message.NewMessage(id, nil))
			require.NoError(t, err)
		}

		text := scrapeCalls(t, m)
		require.Contains(t, text, `idempotency_call_seconds_count{call="capture",function="do",outcome="succeeded"} 1`)
		require.Contains(t, text, `idempotency_call_seconds_sum{call="capture",function="do",outcome="succeeded"} 2`)
		for _, outcome := range []string{"failed", "timed_out", "not_executed"} {
			require.Contains(t, text, `idempotency_call_seconds_count{call="capture",function="do",outcome="`+outcome+`"} 0`)
		}
		require.Contains(t, text, `idempotency_attempts_total{outcome="processed",subscriber="billing",topic=""} 2`)
		require.Contains(t, text, `idempotency_attempts_total{outcome="retried",subscriber="billing",topic=""} 0`)
		require.NotContains(t, text, "ann@example.com")
	})
}

func TestCallNamesAreLimited(t *testing.T) {
	t.Parallel()
	m := metrics.New(idempotencytest.NewMemStore(), 0)

	for i := range 300 {
		id := idempotency.CallID{Name: fmt.Sprint("webhook-", i%150)}
		m.ObserveCall(t.Context(), idempotency.CallResult{ID: id, IsLookup: true, Outcome: idempotency.CallNotFound})
	}

	text := scrapeCalls(t, m)
	require.Equal(t, 101*4, strings.Count(text, "idempotency_call_seconds_count"))
	require.Contains(t, text, `idempotency_call_seconds_count{call="webhook-99",function="find",outcome="not_found"} 2`)
	require.Contains(t, text, `idempotency_call_seconds_count{call="(other)",function="find",outcome="not_found"} 100`)
}
