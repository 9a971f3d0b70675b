package kafka_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// The redelivery waits for the claim of the first attempt, so that attempt must end.
func TestKafkaRebalanceEndsAHangingHandler(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t, func(p *shoptest.Place) { p.Partitions, p.AckDeadline = 1, 3*time.Second })
	k.atOnce = 4
	var first sync.Once
	hanging := make(chan context.Context, 1)
	start := func() {
		i := s.NewInstance(t, s.Store)
		i.AddConsumerHandler("create-label", s.Orders, s.Subscriber(t, s.Orders), func(msg *message.Message) error {
			first.Do(func() {
				hanging <- msg.Context()
				<-msg.Context().Done()
			})
			return s.Write(msg.Context(), "create-label", msg.UUID)
		})
		i.Start(t)
	}
	start()
	s.Order(t, "1")
	ctx := await.Receive(t, hanging)

	start()

	await.Receive(t, ctx.Done())
	await.Value(t, 0, func() int { return s.Unacked(t, s.Orders) })
	require.Equal(t, map[string]int{"create-label 1": 1}, s.Effects(t))
	require.Empty(t, s.DeadLetters(t))
}

// A tombstone has nothing but its key, and the publisher of dead letters may not know Kafka.
func TestKafkaRefusedEventsNameTheirKeyAndPosition(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t)
	k.atOnce = 4
	refused := make(chan *message.Message, 1)
	messages, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) { refused <- msg })(s.Subscriber(t, s.Orders))
	require.NoError(t, err)
	i := s.NewInstance(t, s.Store)
	i.AddConsumerHandler("create-label", s.Orders, messages, func(*message.Message) error { return shoptest.ErrPaper })
	i.Start(t)

	_, _, err = k.producer(t, func(*sarama.Config) {}).SendMessage(&sarama.ProducerMessage{Topic: s.Orders, Key: sarama.StringEncoder("row-7")})
	require.NoError(t, err)

	msg := await.Receive(t, refused)
	await.Receive(t, msg.Acked())
	require.Len(t, s.DeadLetters(t), 1)
	require.Subset(t, msg.Metadata, message.Metadata{"kafka_key": "row-7", "kafka_topic": s.Orders, "kafka_partition": "0", "kafka_offset": "0"})
}

func TestNoEventStartsAfterARebalance(t *testing.T) {
	t.Parallel()
	shoptest.Handover(t, parallel, func(t *testing.T, s *shoptest.Shop) shoptest.Line {
		t.Helper()
		k := s.Broker.(*kafkaBroker)
		producer := k.producer(t, func(*sarama.Config) {})
		order := func(t *testing.T, eventIDs ...string) {
			t.Helper()
			for _, id := range eventIDs {
				_, _, err := producer.SendMessage(record(s.Orders, id, id))
				require.NoError(t, err)
			}
		}
		// The new member of the group reads another topic, so the partition comes back to the first one.
		join := func() {
			other := s.Subscriber(t, s.Orders)
			t.Cleanup(func() { require.NoError(t, other.Close()) })
			_, err := other.Subscribe(t.Context(), s.Labels)
			require.NoError(t, err)
		}
		return shoptest.Line{Subscriber: s.Subscriber(t, s.Orders), Order: order, Interrupt: join}
	})
}
