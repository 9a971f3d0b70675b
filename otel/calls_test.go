package otel_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	api "go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/otel"
)

// slowLedger takes a second to save a response, which must not count toward the call's span.
type slowLedger struct{ *idempotencytest.MemStore }

func (l slowLedger) EndCall(ctx context.Context, intent idempotency.CallIntent, response []byte) ([]byte, error) {
	<-time.After(time.Second)
	return l.MemStore.EndCall(ctx, intent, response)
}

// The call gets no response, and the first lookup finds nothing. The redelivery finds the response,
// and a further event reuses it.
func TestCallSpans(t *testing.T) { //nolint:paralleltest // it sets global variables of OpenTelemetry
	spans := tracetest.NewInMemoryExporter()
	api.SetTracerProvider(trace.NewTracerProvider(trace.WithSyncer(spans)))

	synctest.Test(t, func(t *testing.T) {
		errs := []error{errors.New("bad gateway"), idempotency.ErrUncertain, nil}
		request := func(ctx context.Context, _, _ string) (_ string, err error) {
			_, span := api.Tracer("client").Start(ctx, "HTTP")
			defer span.End()
			<-time.After(2 * time.Second)
			err, errs = errs[0], errs[1:]
			return "charge", err
		}
		capture := idempotency.Call[string, string]{Name: "capture", Do: request, Find: request}
		idem, err := idempotency.New(slowLedger{idempotencytest.NewMemStore()},
			idempotency.WithSubscriberID("billing"), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(t, err)
		handle := otel.Middleware(idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := capture.Once(msg.Context(), "P-1", "")
			return nil, err
		}))

		_, err = handle(message.NewMessage("1", nil))
		require.ErrorIs(t, err, idempotency.ErrUncertain)
		for _, id := range []string{"1", "2"} {
			_, err = handle(message.NewMessage(id, nil))
			require.NoError(t, err)
		}
	})

	// Spans are exported as they end, so children come before their parents.
	got := spans.GetSpans()
	require.Len(t, got, 9)
	for _, want := range []struct {
		at, parent    int
		name, outcome string
		status        codes.Code
	}{
		{1, 4, "call capture", "failed", codes.Error},
		{3, 4, "find capture", "not_found", codes.Unset},
		{6, 7, "find capture", "succeeded", codes.Unset},
	} {
		span, client := got[want.at], got[want.at-1]
		require.Equal(t, want.name, span.Name)
		require.Equal(t, want.status, span.Status.Code)
		require.Subset(t, span.Attributes, []attribute.KeyValue{
			attribute.String("idempotency.call.name", "capture"),
			attribute.String("idempotency.call.operation_key", "P-1"),
			attribute.String("idempotency.call.outcome", want.outcome),
		})
		require.Equal(t, got[want.parent].SpanContext, span.Parent)
		require.Equal(t, span.SpanContext, client.Parent)
		require.WithinDuration(t, client.StartTime, span.StartTime, 0)
		require.WithinDuration(t, client.EndTime, span.EndTime, 0)
	}
}
