package outbox_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// The broker is so far away that Shutdown alone would leave most messages behind.
func TestJobSucceedsOnlyIfItsMessagesHaveLeft(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const orders = 100
		s := setup(t)
		ctx, giveUp := context.WithCancel(t.Context())
		defer giveUp()
		down, far := newBroker(), newBroker()
		down.refuse = func(*message.Message) error { return errors.New("the broker is down") }
		far.refuse = func(*message.Message) error {
			<-time.After(70 * time.Millisecond)
			return nil
		}

		err := runJob(ctx, s.db, down, func(message.Publisher) error {
			s.publish(t, slices.Repeat([]string{"O-104"}, orders)...)
			giveUp()
			return nil
		}, outbox.WithSchema(s.schema))
		require.ErrorContains(t, err, "messages may stay in the outbox")

		noWork := func(message.Publisher) error { return nil }
		require.NoError(t, runJob(t.Context(), s.db, far, noWork, outbox.WithSchema(s.schema)))
		require.Len(t, far.messages, orders)
	})
}
