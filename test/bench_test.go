package idempotency_test

import (
	"bytes"
	"strconv"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// BenchmarkMiddleware measures the middleware without a database, with payloads of 1 KiB.
func BenchmarkMiddleware(b *testing.B) {
	payload := bytes.Repeat([]byte("x"), 1<<10)
	for name, eventID := range map[string]func(i int) string{
		"New":       strconv.Itoa,
		"Duplicate": func(int) string { return "1" },
	} {
		b.Run(name, func(b *testing.B) {
			m, err := idempotency.New(idempotencytest.NewMemStore(), subscriber, idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(b, err)
			handle := m.Middleware(func(*message.Message) ([]*message.Message, error) { return nil, nil })
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				_, _ = handle(message.NewMessage(eventID(i), payload))
			}
		})
	}
}
