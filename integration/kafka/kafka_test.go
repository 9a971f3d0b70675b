package kafka_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func setupKafka(t *testing.T, change ...func(*shoptest.Place)) (*shoptest.Shop, *kafkaBroker) {
	t.Helper()
	s := shoptest.Setup(t, watermills, change...)
	return s, s.Broker.(*kafkaBroker)
}

// producer returns a producer that is not Watermill's and that chooses partitions by hand.
func (k *kafkaBroker) producer(t *testing.T, configure func(*sarama.Config)) sarama.SyncProducer {
	t.Helper()
	config := k.config()
	config.Producer.Partitioner = sarama.NewManualPartitioner
	configure(config)
	producer, err := sarama.NewSyncProducer(k.brokers, config)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, producer.Close()) })
	return producer
}

// record returns a message as producers without Watermill send it.
func record(topic, eventID, payload string) *sarama.ProducerMessage {
	return &sarama.ProducerMessage{
		Topic: topic, Value: sarama.StringEncoder(payload),
		Headers: []sarama.RecordHeader{{Key: []byte(idempotency.EventIDMetadata), Value: []byte(eventID)}},
	}
}

// The event behind an unpublishable message goes to the dead-letter queue, so that it does not block its partition.
func TestKafkaUnpublishableMessage(t *testing.T) {
	t.Parallel()

	t.Run("TooLarge", func(t *testing.T) {
		t.Parallel()
		s, k := setupKafka(t)
		k.configure = func(c *sarama.Config) { c.Producer.MaxMessageBytes = 4 << 20 } // so that the server refuses it
		i := s.NewInstance(t, s.Store, idempotency.WithMaxHold(500*time.Millisecond))
		i.AddHandler("create-label", s.Orders, s.Subscriber(t, s.Orders), s.Labels, s.Publisher(t), func(msg *message.Message) ([]*message.Message, error) {
			label := message.NewMessage(watermill.NewUUID(), msg.Payload)
			if msg.UUID == "large" {
				label.Payload = make([]byte, 2<<20)
			}
			return []*message.Message{label}, s.Write(msg.Context(), "create-label", msg.UUID)
		})
		i.Start(t)

		s.Order(t, "large", "1", "2")

		await.Value(t, 0, func() int { return s.Unacked(t, s.Orders) })
		await.Value(t, 1, func() int { return s.Count(t, "select count(*) from idempotency_produced_message") }) // the others are deleted later
		i.Stop(t)
		require.Equal(t, map[string]int{"create-label large": 1, "create-label 1": 1, "create-label 2": 1}, s.Effects(t))
		require.Len(t, s.DeadLetters(t), 1)
		require.Contains(t, s.DeadLetters(t)[0], "large: idempotency: ")
		require.Contains(t, s.DeadLetters(t)[0], "Message was too large")
		require.Equal(t, 2, s.Unacked(t, s.Labels))
		require.Equal(t, 1, s.Count(t, "select count(*) from idempotency_produced_message"), "an operator can still publish it")
	})

	t.Run("NewReleaseHasNoPublisher", func(t *testing.T) {
		t.Parallel()
		s, _ := setupKafka(t)
		tried := make(chan struct{})
		i := s.Start(t, shoptest.Plan{Send: func(_ string, try int, _ func() error) error {
			if try == 1 {
				close(tried)
			}
			return shoptest.ErrPaper
		}})
		s.Order(t, "0", "1", "2")
		await.Receive(t, tried)
		i.Stop(t)

		i = s.NewInstance(t, s.Store)
		i.AddConsumerHandler("create-label", s.Orders, s.Subscriber(t, s.Orders), func(msg *message.Message) error {
			return s.Write(msg.Context(), "create-label", msg.UUID)
		})
		i.Start(t)

		await.Value(t, 0, func() int { return s.Unacked(t, s.Orders) })
		require.Equal(t, map[string]int{"create-label 0": 1, "create-label 1": 1, "create-label 2": 1}, s.Effects(t))
		require.Len(t, s.DeadLetters(t), 1)
		require.Contains(t, s.DeadLetters(t)[0], "0: idempotency: ")
	})
}

// An event of an aborted transaction must not take the place of the one that is committed.
func TestKafkaAbortedTransactions(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t)
	producer := k.producer(t, func(c *sarama.Config) {
		c.Producer.Idempotent, c.Net.MaxOpenRequests, c.Producer.Transaction.ID = true, 1, s.Orders
	})
	for _, test := range []struct {
		eventID, payload string
		end              func() error
	}{
		{"1", "100", producer.AbortTxn},
		{"1", "10", producer.CommitTxn},
		{"2", "200", producer.AbortTxn},
	} {
		require.NoError(t, producer.BeginTxn())
		_, _, err := producer.SendMessage(record(s.Orders, test.eventID, test.payload))
		require.NoError(t, err)
		require.NoError(t, test.end())
	}
	// Kafka appends the marker that ends each transaction later. Behind the last event, a marker would count as unacked forever.
	const recordsAndMarkers = 6
	await.Value(t, recordsAndMarkers, func() int { return k.Unacked(t, s.Orders) })
	s.Order(t, "last")

	s.RequireProcessedOnce(t, s.Start(t, shoptest.Plan{}), "10", "last")

	require.Empty(t, s.DeadLetters(t))
}

// A failing event holds up its partition, so that events with the same Kafka key stay in order, and no other partition.
func TestKafkaKeepsTheOrderOfAPartition(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t, func(p *shoptest.Place) { p.Partitions = 2 })
	producer := k.producer(t, func(*sarama.Config) {})
	for _, id := range []string{"a1", "a2", "a3", "b1", "b2", "b3"} {
		msg := record(s.Orders, id, id)
		msg.Partition = int32(id[0] - 'a')
		_, _, err := producer.SendMessage(msg)
		require.NoError(t, err)
	}

	others := make(chan struct{})
	finishOthers := sync.OnceFunc(func() { close(others) })
	i := s.Start(t, shoptest.Plan{Handle: func(_ context.Context, eventID string, try int) error {
		switch {
		case eventID == "b3":
			finishOthers()
		case eventID == "a1" && try == 1:
			<-others
			return shoptest.ErrPaper
		}
		return nil
	}})

	s.RequireProcessedOnce(t, i, "a1", "a2", "a3", "b1", "b2", "b3")
	require.Equal(t, map[string]int{"a1 a2 a3": 1, "b1 b2 b3": 1}, s.Counts(t, `select string_agg(event_id, ' ' order by number), 1
		from effect where handler = 'create-label' group by left(event_id, 1)`))
}

func TestProducersWithoutWatermill(t *testing.T) {
	t.Parallel()
	s, k := setupKafka(t)
	producer := k.producer(t, func(*sarama.Config) {})
	send := func(value sarama.Encoder, headers ...string) {
		for range 2 {
			msg := &sarama.ProducerMessage{Topic: s.Orders, Value: value}
			for i := 0; i < len(headers); i += 2 {
				msg.Headers = append(msg.Headers, sarama.RecordHeader{Key: []byte(headers[i]), Value: []byte(headers[i+1])})
			}
			_, _, err := producer.SendMessage(msg)
			require.NoError(t, err)
		}
	}
	send(sarama.StringEncoder(`{}`), "event_id", "header")
	send(nil, "event_id", "tombstone")
	send(sarama.StringEncoder(`{}`), "ce_source", "/a b", "ce_id", "binary")
	send(sarama.StringEncoder(shoptest.StructuredCloudEvent), "content-type", "application/cloudevents+json")
	send(sarama.StringEncoder("no ID"))
	send(sarama.StringEncoder(`{}`), "event_id", "")
	send(sarama.StringEncoder(`{}`), "ce_source", "/shop", "ce_id", "one", "ce-id", "two")

	s.RequireForeignEvents(t, []string{"header", "tombstone", `/a\ b binary`, "/shop structured"}, 3)
}
