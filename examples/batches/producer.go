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

const (
	viewCount          = 5000
	pageCount          = 10
	publishConcurrency = 100
)

// publishViews publishes sample views, spread evenly over the pages. It uses the same event IDs on
// every run, so running the example again doesn't change the totals.
func publishViews(brokers []string, topic string) error {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version = sarama.V2_8_0_0
	config.Producer.RequiredAcks = sarama.WaitForAll

	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers:               brokers,
		Marshaler:             kafka.DefaultMarshaler{},
		OverwriteSaramaConfig: config,
	}, nil)
	if err != nil {
		return err
	}

	var publishing errgroup.Group
	publishing.SetLimit(publishConcurrency)
	for i := range viewCount {
		payload := fmt.Appendf(nil, `{"page": "/products/%d"}`, i%pageCount)
		msg := message.NewMessage(watermill.NewUUID(), payload)
		msg.Metadata.Set(idempotency.EventIDMetadata, fmt.Sprint("view/", i))
		publishing.Go(func() error { return publisher.Publish(topic, msg) })
	}

	err = publishing.Wait()
	return errors.Join(err, publisher.Close())
}
