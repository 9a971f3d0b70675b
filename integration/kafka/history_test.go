package kafka_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/parking"
)

// A subscriber that's said to have a history must hand it over, since it would otherwise join its group.
func TestHasHistory(t *testing.T) {
	t.Parallel()
	config := kafka.SubscriberConfig{
		Brokers: []string{servers.Address(t, servers.Kafka)}, ConsumerGroup: "shipping", Unmarshaler: kafka.DefaultMarshaler{},
	}
	publisher, perHandler, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: config.Brokers})
	require.NoError(t, err)
	require.NoError(t, publisher.Close())
	parallel := killtest.Must(kafkamessage.Parallel(config, 4, nil))
	plain := killtest.Must(kafka.NewSubscriber(config, nil))
	lot := killtest.Must(parking.New(t.Context(), idempotencytest.NewMemStore()))
	decorate := message.MessageTransformSubscriberDecorator(func(*message.Message) {})
	type wrapper struct{ message.Subscriber }
	type chooser[T any] struct {
		message.Subscriber
		other T
	}

	for name, sub := range map[string]message.Subscriber{
		"watermill-kafka": parking.Wrap(plain),
		"GoChannel":       gochannel.NewGoChannel(gochannel.Config{}, nil),
		"nil":             parking.Wrap(nil),
		"second one":      parking.Wrap(chooser[message.Subscriber]{parallel, plain}),
		"second in a map": chooser[map[string]message.Subscriber]{parallel, nil},
	} {
		require.False(t, compat.HasHistory(sub), name)
	}

	for name, sub := range map[string]message.Subscriber{
		"Parallel":  parallel,
		"NewPubSub": perHandler,
		"Lot":       lot.Subscriber("labels", parallel),
		"wrappers":  killtest.Must(decorate(wrapper{parking.Wrap(&wrapper{perHandler})})),
	} {
		require.True(t, compat.HasHistory(sub), name)

		var history contract.History
		messages := make(chan *message.Message)
		_, err := sub.Subscribe(context.WithValue(t.Context(), contract.ReplayKey{}, func(h contract.History) <-chan *message.Message {
			history = h
			return messages
		}), "orders")
		close(messages)
		require.NoError(t, err, name)
		require.NotNil(t, history, name)
	}
}
