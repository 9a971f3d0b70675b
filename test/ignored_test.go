package idempotency_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestIgnoredErrors(t *testing.T) {
	t.Parallel()
	pay := idempotency.Call[int, int]{Name: "pay", Do: func(context.Context, string, int) (int, error) { return 0, idempotency.Permanent(errPaper) }}
	wrongType := idempotency.ConsumerHandler(func(context.Context, fmt.Stringer, *message.Message) error { return nil })

	for name, ignore := range map[string]func(ctx context.Context){
		"FailedCall":           func(ctx context.Context) { _, _ = pay.Once(ctx, "P-1", 1) },
		"CallWithoutAKey":      func(ctx context.Context) { _, _ = pay.Once(ctx, "", 1) },
		"HandlerOfAnotherType": func(ctx context.Context) { _ = wrongType(message.NewMessageWithContext(ctx, "1", nil)) },
	} {
		inBubble(t, "FailTheAttempt/"+name, func(t *testing.T) {
			b := setup(t, subscriber, idempotency.WithRetries(0))

			_ = runHandler(t, b, ignore)

			require.NotEmpty(t, b.outcomes())
			require.NotContains(t, b.outcomes(), idempotency.Processed)
		})
	}

	for name, ignore := range map[string]func(ctx context.Context){
		"Call":         func(ctx context.Context) { _, _ = pay.Once(ctx, "P-1", 1) },
		"MarkRollback": func(ctx context.Context) { _ = idempotency.MarkRollback(ctx, errPaper) },
	} {
		inBubble(t, "AfterTheHandlerAreReported/"+name, func(t *testing.T) {
			log := &logtest.Log{}
			b := setup(t, subscriber, idempotency.WithLogger(log.Logger()))
			var kept context.Context
			require.NoError(t, runHandler(t, b, func(ctx context.Context) { kept = ctx })) //nolint:fatcontext // The handler keeps it by mistake.

			ignore(kept)

			require.Len(t, log.With("level=ERROR", "its handler had returned", "event_id=1"), 1)
		})
	}
}
