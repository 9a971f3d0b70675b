// Command nats runs the shipping service on NATS JetStream.
package main

import (
	"cmp"
	"os"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/message"
	client "github.com/nats-io/nats.go"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
)

func main() {
	shipping.Main(connect)
}

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	url := os.Getenv("IDEMPOTENCY_NATS_URL")
	conn, err := client.Connect(url)
	if err != nil {
		return nil, nil, err
	}
	defer conn.Close()

	js, err := conn.JetStream()
	if err != nil {
		return nil, nil, err
	}
	stream := &client.StreamConfig{Name: topic, Subjects: []string{topic, topic + ".dead"}}
	if _, err := js.AddStream(stream); err != nil {
		return nil, nil, err
	}

	publisher, err := nats.NewPublisher(nats.PublisherConfig{
		URL: url,
		// By default, the client stops reconnecting after a two-minute outage.
		NatsOptions: []client.Option{client.MaxReconnects(-1)},
	}, logger)
	if err != nil {
		return nil, nil, err
	}

	subscriber, err := newNATSSubscriber(js, url, topic, "shipping", logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}

// newNATSSubscriber returns the subscriber for one handler. All instances of the handler share the consumer.
func newNATSSubscriber(js client.JetStreamManager, url, subject, consumer string, logger watermill.LoggerAdapter) (*nats.Subscriber, error) {
	stream, err := js.StreamNameBySubject(subject)
	if err != nil {
		return nil, err
	}
	// Create the consumer here. If watermill-nats creates it, it's deleted at shutdown.
	_, err = js.AddConsumer(stream, &client.ConsumerConfig{
		Durable:        consumer,
		FilterSubject:  subject,
		DeliverGroup:   consumer,
		DeliverSubject: "deliver." + consumer + "." + stream,
		AckPolicy:      client.AckExplicitPolicy,
		MaxAckPending:  1, // keeps the order, even while old and new instances overlap
	})
	if err != nil {
		return nil, err
	}
	return nats.NewSubscriber(nats.SubscriberConfig{
		URL:              url,
		NatsOptions:      []client.Option{client.MaxReconnects(-1)},
		QueueGroupPrefix: consumer,
		SubscribersCount: 1,
		Unmarshaler:      natsUnmarshaler{},
		JetStream: nats.JetStreamConfig{
			DurablePrefix: consumer,
			// By default, the client acks events that are still in progress at shutdown.
			SubscribeOptions: []client.SubOpt{client.ManualAck()},
		},
	}, logger)
}

// natsUnmarshaler accepts events from any producer. It never fails, because an event that can't be
// unmarshaled wouldn't reach the PoisonQueue.
//
// If your producers use GobMarshaler or JSONMarshaler, try that marshaler first, and fall back to
// this logic instead of returning its error.
type natsUnmarshaler struct{}

func (natsUnmarshaler) Unmarshal(event *client.Msg) (*message.Message, error) {
	id := cmp.Or(event.Header.Get(nats.WatermillUUIDHdr), event.Header.Get(client.MsgIdHdr))
	msg := message.NewMessage(id, event.Data)
	for name, values := range event.Header {
		// Leave out Nats-* headers. Copied to a dead letter, they could make the server drop or reject it.
		if name != nats.WatermillUUIDHdr && !strings.HasPrefix(name, "Nats-") {
			msg.Metadata.Set(name, strings.Join(values, ", "))
		}
	}
	return msg, nil
}
