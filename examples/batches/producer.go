package main

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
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
func publishViews(publisher message.Publisher, topic string) error {
	var publishing errgroup.Group
	publishing.SetLimit(publishConcurrency)
	for i := range viewCount {
		payload := fmt.Appendf(nil, `{"page": "/products/%d"}`, i%pageCount)
		msg := message.NewMessage(watermill.NewUUID(), payload)
		msg.Metadata.Set(idempotency.EventIDMetadata, fmt.Sprint("view/", i))
		publishing.Go(func() error { return publisher.Publish(topic, msg) })
	}
	return publishing.Wait()
}
