package otel_test

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	api "go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/otel"
)

func TestStatusOfAHiddenError(t *testing.T) { //nolint:paralleltest // it sets global variables of OpenTelemetry
	type results = []idempotency.Result
	cause := errors.New("out of paper")
	for name, c := range map[string]struct {
		results results
		want    codes.Code
	}{
		"DeadLetter":          {results{{Outcome: idempotency.Failed, Err: cause}}, codes.Error},
		"ParkedConflict":      {results{{Outcome: idempotency.Conflict, Err: cause, IsParked: true}}, codes.Error},
		"ParkedForAService":   {results{{Outcome: idempotency.Returned, Err: idempotency.Unavailable(cause), IsParked: true}}, codes.Error},
		"ParkedBehindAnother": {results{{Outcome: idempotency.Returned, Err: cause, IsParked: true}}, codes.Unset},
		"OuterRetrySucceeds":  {results{{Outcome: idempotency.Failed, Err: cause}, {Outcome: idempotency.Processed}}, codes.Unset},
	} {
		spans := tracetest.NewInMemoryExporter()
		api.SetTracerProvider(trace.NewTracerProvider(trace.WithSyncer(spans)))

		_, err := otel.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			for _, r := range c.results {
				otel.Observe(msg.Context(), r)
			}
			return nil, nil
		})(message.NewMessage("1", nil))

		require.NoError(t, err)
		span := spans.GetSpans()[0]
		require.Equal(t, c.want, span.Status.Code, name)
		attributes := attribute.NewSet(span.Attributes...)
		require.Equal(t, c.want == codes.Error, attributes.HasValue("error.type"), name)
	}
}
