package integration_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// The database is away for the first delivery.
func TestNoRequeueOnNackLosesNothingInAnOutage(t *testing.T) {
	t.Parallel()
	s := setup(t, rabbitMQQuorum)
	queues, ok := s.broker.(*rabbit)
	require.True(t, ok)
	queues.config.Consume.NoRequeueOnNack = true
	var deliveries atomic.Int64
	i := s.newRouter(t)
	i.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if deliveries.Add(1) == 1 {
				s.network.down()
				defer s.network.up()
			}
			return next(msg)
		}
	})
	idem, err := idempotency.New(s.store, quiet, idempotency.WithMaxHold(time.Second))
	require.NoError(t, err)
	idem.Install(i.Router)
	i.AddHandler("create-label", s.Orders, s.subscriber(t, s.Orders), s.Labels, s.publisher(t), s.createLabel(plan{}))
	i.run(t)

	s.order(t, "1")

	await(t, 1, func() int { return s.unacked(t, s.Labels) })
	require.Equal(t, map[string]int{"create-label 1": 1}, s.effects(t))
}
