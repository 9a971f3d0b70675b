package stores

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

func TestResponseBeyondTheDriversPacketNamesThatLimit(t *testing.T) {
	t.Parallel()
	backend := dbtest.OpenMySQL(t, "maxAllowedPacket=100000")
	idem, err := idempotency.New(backend.Store, idempotency.WithSubscriberID("billing"), idempotency.WithMaxHold(time.Second),
		idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	call := idempotency.Call[int, string]{Name: "fetch", Do: func(context.Context, string, int) (string, error) {
		return strings.Repeat("x", 100_000), nil
	}}
	msg := message.NewMessage("1", nil)

	_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		_, err := call.Once(msg.Context(), "1", 1)
		return nil, err
	})(msg)

	require.ErrorContains(t, err, "raise maxAllowedPacket")
	require.True(t, msg.Ack(), "the event was held and nacked")
}
