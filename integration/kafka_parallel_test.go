package integration_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// The redelivery waits for the claim of the first attempt, so that attempt must end.
func TestKafkaRebalanceEndsAHangingHandler(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t, func(p *place) { p.Partitions, p.AckDeadline = 1, 3*time.Second })
	k.atOnce = 4
	var first sync.Once
	hanging := make(chan context.Context, 1)
	start := func() {
		i := s.newInstance(t, s.store)
		i.AddConsumerHandler("create-label", s.Orders, s.subscriber(t, s.Orders), func(msg *message.Message) error {
			first.Do(func() {
				hanging <- msg.Context()
				<-msg.Context().Done()
			})
			return s.write(msg.Context(), "create-label", msg.UUID)
		})
		i.run(t)
	}
	start()
	s.order(t, "1")
	ctx := receive(t, hanging)

	start()

	receive(t, ctx.Done())
	await(t, 0, func() int { return s.unacked(t, s.Orders) })
	require.Equal(t, map[string]int{"create-label 1": 1}, s.effects(t))
	require.Empty(t, s.deadLetters(t))
}

// A tombstone has nothing but its key, and the publisher of dead letters may not know Kafka.
func TestKafkaRefusedEventsNameTheirKeyAndPosition(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t)
	k.atOnce = 4
	refused := make(chan *message.Message, 1)
	messages, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) { refused <- msg })(s.subscriber(t, s.Orders))
	require.NoError(t, err)
	i := s.newInstance(t, s.store)
	i.AddConsumerHandler("create-label", s.Orders, messages, func(*message.Message) error { return errPaper })
	i.run(t)

	_, _, err = k.producer(t, func(*sarama.Config) {}).SendMessage(&sarama.ProducerMessage{Topic: s.Orders, Key: sarama.StringEncoder("row-7")})
	require.NoError(t, err)

	msg := receive(t, refused)
	receive(t, msg.Acked())
	require.Len(t, s.deadLetters(t), 1)
	require.Subset(t, msg.Metadata, message.Metadata{"kafka_key": "row-7", "kafka_topic": s.Orders, "kafka_partition": "0", "kafka_offset": "0"})
}
