package outbox_test

import (
	"errors"
	"log/slog"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

//nolint:paralleltest // It replaces the process's default logger.
func TestErrorsReachADefaultLoggerThatIsSetLate(t *testing.T) {
	defer slog.SetDefault(logtest.Default().Slog())

	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0))
		require.NoError(t, err)
		publisher, err := outbox.OpenPublisher(t.Context(), s.db, refusingBursts(), outbox.WithSchema(s.schema), outbox.WithDelays())
		require.NoError(t, err)
		publisher.Start(t.Context(), nil)
		defer func() { require.NoError(t, publisher.Shutdown()) }()
		pass(outbox.LogAfter)

		late := &logtest.Log{}
		slog.SetDefault(late.Slog())
		_, err = idem.Middleware(func(*message.Message) ([]*message.Message, error) {
			return nil, errors.New("no address")
		})(message.NewMessage("1", nil))
		s.storeBurst(t, 1)
		pass(3 * outbox.LogAfter)

		require.Error(t, err)
		require.Len(t, late.With("level=ERROR", "event failed", "event_id=1"), 1)
		require.Len(t, late.With("level=ERROR", "outbox cannot publish"), 1)
	})
}
