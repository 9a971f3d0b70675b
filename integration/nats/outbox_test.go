package nats_test

import (
	"testing"

	watermillnats "github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// The outbox reads this setting from a private field, which no compiler checks.
func TestOutboxNeedsJetStream(t *testing.T) {
	t.Parallel()
	for _, isDisabled := range []bool{false, true} {
		publisher, err := watermillnats.NewPublisher(watermillnats.PublisherConfig{
			URL:       servers.Address(t, servers.NATS),
			JetStream: watermillnats.JetStreamConfig{Disabled: isDisabled},
		}, nil)
		require.NoError(t, err)

		require.Equal(t, isDisabled, compat.UnconfirmedAdvice(publisher) != "")
		require.NoError(t, publisher.Close())
	}
}
