package locale_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestResponseOutsideTheDatabasesEncoding(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 2)
	config.ConnConfig.Database = pgtest.Database(t, "encoding 'LATIN1' locale 'C' template template0")
	config.ConnConfig.RuntimeParams["client_encoding"] = "UTF8"
	store, err := postgres.Open(t.Context(), pgtest.Open(t, config))
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("billing"), idempotency.WithMaxHold(time.Second))
	require.NoError(t, err)

	var responses []string
	calls := 0
	call := idempotency.Call[string, string]{Name: "quote", Do: func(context.Context, string, string) (string, error) {
		calls++
		return "5 €", nil
	}}
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		response, err := call.Once(msg.Context(), "Q-1", "")
		if err == nil {
			responses = append(responses, response)
		}
		return nil, err
	})

	for range 2 {
		_, err := handle(message.NewMessage(watermill.NewUUID(), nil))
		require.NoError(t, err)
	}

	require.Equal(t, []string{"5 €", "5 €"}, responses)
	require.Equal(t, 1, calls)
}
