package brokers

import (
	"sync"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

// newKafkaPublisher returns a publisher that gives each record the key of its message.
func newKafkaPublisher(key func(*message.Message) string) (message.Publisher, error) {
	publisher, err := kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: kafkaAddresses(), OverwriteSaramaConfig: kafkaConfig(),
		Marshaler: kafka.NewWithPartitioningMarshaler(func(_ string, msg *message.Message) (string, error) { return key(msg), nil }),
	}, nil)
	if err != nil {
		return nil, err
	}
	return &lockedPublisher{publisher: publisher}, nil
}

// lockedPublisher keeps Publish and Close apart. Watermill's router closes a publisher while slow handlers still run, and that of
// watermill-kafka then has a data race, with or without the middleware.
type lockedPublisher struct {
	mu        sync.RWMutex
	publisher message.Publisher
}

// Publish implements [message.Publisher].
func (p *lockedPublisher) Publish(topic string, messages ...*message.Message) error {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.publisher.Publish(topic, messages...)
}

// Close implements [message.Publisher].
func (p *lockedPublisher) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.publisher.Close()
}
