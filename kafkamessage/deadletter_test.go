package kafkamessage_test

import (
	"bytes"
	"errors"
	"sync/atomic"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/kafkamessage"
)

func TestDeadLettersCanBeReplayed(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		marshaler    kafka.Marshaler
		isUnreadable bool
		size         int
	}{
		"Failed":                     {kafkamessage.DeadLetterMarshaler{}, false, 10},
		"Large":                      {kafkamessage.DeadLetterMarshaler{}, false, 1_500_000},
		"Unreadable":                 {kafkamessage.DeadLetterMarshaler{}, true, 10},
		"UnreadableWithAnyMarshaler": {kafka.DefaultMarshaler{}, true, 10},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const key = "row\xff 7"
			orders, dead, payload := newTopic(t, 1), newTopic(t, 1), bytes.Repeat([]byte("x"), test.size)
			event := message.NewMessage("7", append([]byte("#"), payload...))
			event.Metadata.Set("event_id", "E-7")
			keyed := kafka.NewWithPartitioningMarshaler(func(string, *message.Message) (string, error) { return key, nil })
			require.NoError(t, orders.publisher(keyed).Publish(orders.name, event))
			unmarshaler, publisher := &framed{}, orders.publisher(test.marshaler)
			unmarshaler.isBroken.Store(test.isUnreadable)
			messages := orders.subscribe(orders.subscriber(4, func(c *kafka.SubscriberConfig) { c.Unmarshaler = unmarshaler }))
			poison, err := middleware.PoisonQueue(publisher, dead.name)
			require.NoError(t, err)

			failed := receive(t, messages)
			_, err = poison(func(*message.Message) ([]*message.Message, error) { return nil, errors.New("refused") })(failed)
			require.NoError(t, err)
			failed.Ack()
			unmarshaler.isBroken.Store(false)
			letter := receive(t, dead.subscribe(dead.subscriber(1)))
			require.NoError(t, publisher.Publish(orders.name, letter))
			replayed := receive(t, messages)

			require.Subset(t, letter.Metadata, message.Metadata{
				"kafka_key": "row%FF%207", "kafka_topic": orders.name, "kafka_partition": "0", "kafka_offset": "0", "reason_poisoned": "refused",
			})
			replayedKey, _ := kafka.MessageKeyFromCtx(replayed.Context())
			require.Equal(t, []string{key, "7", "E-7"}, []string{string(replayedKey), replayed.UUID, replayed.Metadata["event_id"]})
			require.True(t, bytes.Equal(payload, replayed.Payload))
			for name := range replayed.Metadata {
				require.NotContains(t, name, "unreadable")
			}
		})
	}
}

// This dead letter has been through a replay that failed.
func TestDeadLettersOfOlderVersionsCanBeReplayed(t *testing.T) {
	t.Parallel()
	topic, letter := newTopic(t, 1), message.NewMessage("", nil)
	letter.Metadata = message.Metadata{
		"kafka_unreadable": "no schema", "reason_poisoned": "second",
		"kafka_unreadable.kafka_unreadable": "no schema", "kafka_unreadable.reason_poisoned": "first", "kafka_unreadable._watermill_message_uuid": "",
		"kafka_unreadable.kafka_unreadable.event_id": "E-7", "kafka_unreadable.kafka_unreadable._watermill_message_uuid": "7",
	}
	require.NoError(t, topic.publisher(kafka.DefaultMarshaler{}).Publish(topic.name, letter))

	replayed := receive(t, topic.subscribe(topic.subscriber(4)))

	require.Equal(t, "7", replayed.UUID)
	require.Equal(t, message.Metadata{"event_id": "E-7", "reason_poisoned": "second"}, replayed.Metadata)
}

// publisher has the guide's settings for large events.
func (t *topic) publisher(marshaler kafka.Marshaler) message.Publisher {
	t.Helper()
	config := *t.config
	config.Producer.Compression, config.Producer.MaxMessageBytes = sarama.CompressionZSTD, 64<<20
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: t.brokers, Marshaler: marshaler, OverwriteSaramaConfig: &config}, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, publisher.Close()) })
	return publisher
}

// framed removes the first byte of a value.
type framed struct{ isBroken atomic.Bool }

func (f *framed) Unmarshal(event *sarama.ConsumerMessage) (*message.Message, error) {
	event.Value = event.Value[1:]
	if f.isBroken.Load() {
		return nil, kafkamessage.ErrMalformed
	}
	return kafka.DefaultMarshaler{}.Unmarshal(event)
}
