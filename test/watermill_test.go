package idempotency_test

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"
)

// Timeout hides from the middleware that Retry runs a handler again.
func TestRetryBehindTimeout(t *testing.T) {
	t.Parallel()
	retried := func(next message.HandlerFunc) message.HandlerFunc {
		return middleware.Timeout(time.Minute)(middleware.Retry{MaxRetries: 2}.Middleware(next))
	}

	inBubble(t, "IsLoggedBeforeAnyFailure", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", retried(createLabel))
		r.start(t)

		r.publish(t, "orders", orders("1", "2")...)

		require.Len(t, b.store.Effects(), 2)
		require.Len(t, b.logs.All(), 1)
		require.Contains(t, b.logs.All()[0], "Retry runs inside the transaction")
	})

	inBubble(t, "IsFineOutside", func(t *testing.T) {
		b := setup(t, subscriber)

		_, err := retried(b.Middleware.Middleware(createLabel))(order("1"))

		require.NoError(t, err)
		require.Empty(t, b.logs.All())
	})
}
