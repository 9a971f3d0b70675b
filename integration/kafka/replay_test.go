package kafka_test

import (
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

// rejecting is an unmarshaler that can't decode anything.
type rejecting struct{}

func (rejecting) Unmarshal(*sarama.ConsumerMessage) (*message.Message, error) {
	return nil, kafkamessage.ErrMalformed
}

// One group gives up on a record. Its dead letters go straight back to the topic, where another group
// has processed the original.
func TestReplayOfAnUndecodedRecordIsADuplicateElsewhere(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t)
	_, _, err := k.producer(t, func(*sarama.Config) {}).SendMessage(record(s.Orders, "E-1", "{}"))
	require.NoError(t, err)

	subscriber, err := kafkamessage.Parallel(kafka.SubscriberConfig{
		Brokers: k.brokers, Unmarshaler: rejecting{}, ConsumerGroup: s.Orders + ".broken", OverwriteSaramaConfig: k.config(),
	}, 1, watermill.NopLogger{})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, subscriber.Close()) })
	records, err := subscriber.Subscribe(t.Context(), s.Orders)
	require.NoError(t, err)
	undecoded := await.Receive(t, records)

	for _, marshaler := range []kafka.Marshaler{kafkamessage.DeadLetterMarshaler{}, kafka.DefaultMarshaler{}} {
		publisher, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: k.brokers, Marshaler: marshaler, OverwriteSaramaConfig: k.config()}, watermill.NopLogger{})
		require.NoError(t, err)
		poison, err := middleware.PoisonQueue(publisher, s.Orders)
		require.NoError(t, err)
		_, err = poison(func(*message.Message) ([]*message.Message, error) { return nil, idempotency.ErrMissingKey })(undecoded)
		require.NoError(t, err)
		require.NoError(t, publisher.Close())
	}
	undecoded.Ack()

	received := make(chan *message.Message, 3)
	watched, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) { received <- msg })(s.Subscriber(t, s.Orders))
	require.NoError(t, err)
	i := s.NewInstance(t, s.Store)
	i.AddConsumerHandler("bill", s.Orders, watched, func(msg *message.Message) error { return s.Write(msg.Context(), "bill", "E-1") })
	i.Start(t)

	for range cap(received) {
		await.Receive(t, await.Receive(t, received).Acked())
	}
	require.Empty(t, s.DeadLetters(t))
	require.Equal(t, 1, s.Count(t, "select count(*) from effect"))
}
