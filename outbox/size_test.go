package outbox_test

import (
	"bytes"
	"context"
	"runtime"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

//nolint:paralleltest // Allocations are counted for the whole process.
func TestForwardingAllocatesInProportionToTheMessage(t *testing.T) {
	// pgx rounds smaller buffers up to a power of two.
	const size = 26 << 20

	s, broker := setup(t), newBroker()
	payload := bytes.Repeat([]byte("x"), size)
	require.NoError(t, s.handle(t, func(ctx context.Context) error {
		return s.Publish("labels", message.NewMessageWithContext(ctx, "large", payload))
	}))

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	s.forward(t, broker)
	forwarded := await.Receive(t, broker.messages)
	runtime.ReadMemStats(&after)

	require.True(t, bytes.Equal(payload, forwarded.Payload))

	// The driver has two copies of the envelope, so it takes 3.7 times the payload. The race detector
	// makes growing a slice allocate twice, which adds one. A third envelope would make it at least 5.
	require.Less(t, float64(after.TotalAlloc-before.TotalAlloc), 4.9*size)
}

func TestMessageAboveTheLimitFailsOnlyItsEvent(t *testing.T) {
	t.Parallel()
	s, broker := setup(t), newBroker()

	// The message shares one string, so the test needs little memory unless Publish copies it.
	value := string(make([]byte, outboxes.MaxMessageSize/128))
	err := s.handle(t, func(ctx context.Context) error {
		msg := label(ctx, "")
		for i := range 128 {
			msg.Metadata.Set("part-"+string(rune('A'+i)), value)
		}

		_ = s.Publish("labels", label(ctx, "small"), msg)
		return nil
	})

	require.ErrorContains(t, err, "an outbox stores at most 600 MiB")
	require.Zero(t, s.waiting(t))

	want := s.publish(t, "next")
	s.forward(t, broker)
	require.Equal(t, want, broker.uuids(t, 1))
}
