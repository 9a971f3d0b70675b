package brokers

import (
	"errors"
	"fmt"
	"time"

	"github.com/IBM/sarama"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// AwaitingLeaders returns a Kafka subscriber whose new topics can be used at once.
func AwaitingLeaders(s Subscriber) Subscriber { return awaitingLeaders{s} }

type awaitingLeaders struct{ Subscriber }

// SubscribeInitialize creates the topic and waits for its leaders.
func (s awaitingLeaders) SubscribeInitialize(topic string) error {
	if err := s.Subscriber.SubscribeInitialize(topic); err != nil {
		return err
	}
	return AwaitLeaders(topic)
}

// AwaitLeaders waits until each partition of a Kafka topic answers. Retries of the publisher are not enough, because Sarama gives
// them up when it looks for several topics at a time.
func AwaitLeaders(topic string) error {
	config := kafkaConfig()
	config.Metadata.Full, config.Metadata.AllowAutoTopicCreation = false, false
	client, err := sarama.NewClient(kafkaAddresses(), config)
	if err != nil {
		return err
	}
	for deadline := time.Now().Add(await.Patience); time.Now().Before(deadline); <-time.After(20 * time.Millisecond) {
		if err = askLeaders(client, topic); err == nil {
			return client.Close()
		}
	}
	return errors.Join(fmt.Errorf("topic %q lacks a leader: %w", topic, err), client.Close())
}

func askLeaders(client sarama.Client, topic string) error {
	partitions, err := client.Partitions(topic)
	for i := 0; i < len(partitions) && err == nil; i++ {
		_, err = client.GetOffset(topic, partitions[i], sarama.OffsetNewest)
	}
	return err
}
