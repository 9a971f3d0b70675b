package main

import (
	"errors"
	"fmt"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency"
)

// publishViews publishes 500 views for each of 10 pages. Their event IDs are the same in each run, so they count only once.
func publishViews(brokers []string, topic string) error {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version, config.Producer.RequiredAcks = sarama.V2_8_0_0, sarama.WaitForAll
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: brokers, Marshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: config}, nil)
	if err != nil {
		return err
	}
	var publishing errgroup.Group
	publishing.SetLimit(100)
	for i := range 5000 {
		msg := message.NewMessage(watermill.NewUUID(), fmt.Appendf(nil, `{"page": "/products/%d"}`, i%10))
		msg.Metadata.Set(idempotency.EventIDMetadata, fmt.Sprint("view/", i))
		publishing.Go(func() error { return publisher.Publish(topic, msg) })
	}
	return errors.Join(publishing.Wait(), publisher.Close())
}
