package idempotencytest

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestCopyOfACloudEventIsANewEvent(t *testing.T) {
	t.Parallel()
	idem, err := idempotency.New(NewMemStore(), idempotency.WithSubscriberID("shipping"))
	require.NoError(t, err)
	runs := 0
	handle := idem.Middleware(func(*message.Message) ([]*message.Message, error) {
		runs++
		return nil, nil
	})
	event := message.NewMessage("1", []byte(`{"specversion":"1.0","id":"1","source":"/shop"}`))

	for _, msg := range []*message.Message{event, copyWithNewID(event)} {
		_, err := handle(msg)
		require.NoError(t, err)
	}

	require.Equal(t, 2, runs)
}
