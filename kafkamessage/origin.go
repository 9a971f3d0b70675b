package kafkamessage

import (
	"context"
	"errors"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// origin holds the IDs that distinguish a topic from others with the same name. They are empty if Kafka has not named them.
type origin struct{ cluster, topic string }

// watchOrigin returns the topic's origin, and ends the session when that changes. Sarama knows topics only by name, so it would read
// a recreated one from the old offset. It pauses for two seconds when a topic is missing, so the watch usually comes first.
func (m *member) watchOrigin(session context.Context, address string) origin {
	broker, endSession := sarama.NewBroker(address), m.endSession
	first, err := m.askOrigin(broker)
	if err != nil {
		m.warnNoOrigin.Do(func() {
			m.logger.Info("kafkamessage: cannot read the topic's ID; stop consumers before you recreate the topic", watermill.LogFields{"err": err.Error()})
		})
		m.handlers.Go(func() {
			// The pauses grow, because an old Kafka never answers. The next session checks the offsets, and watches.
			for pause := time.Second; sleep(session, pause); pause *= 2 {
				if _, err := m.askOrigin(broker); err == nil {
					_ = broker.Close()
					endSession()
				}
			}
		})
		return origin{}
	}
	m.handlers.Go(func() {
		defer func() { _ = broker.Close() }()
		for sleep(session, time.Second) {
			// Sarama reports a missing server or topic, so the watch only tries again.
			if now, err := m.askOrigin(broker); err == nil && now != first {
				m.logger.Error("kafkamessage: the topic was deleted and created again; publish its unprocessed events again", nil, nil)
				endSession()
			}
		}
	})
	return first
}

// askOrigin opens the connection if needed, and closes it after an error. The connection is not the client's, whose protocol version
// may be too old for topic IDs.
func (m *member) askOrigin(broker *sarama.Broker) (_ origin, err error) {
	defer func() {
		if err != nil {
			_ = broker.Close()
		}
	}()
	config := *m.config.OverwriteSaramaConfig
	config.Version = sarama.V2_8_0_0
	// A connection that closes removes the metrics of all others from its registry.
	config.MetricRegistry = sarama.NewConfig().MetricRegistry
	if err := broker.Open(&config); err != nil && !errors.Is(err, sarama.ErrAlreadyConnected) {
		return origin{}, err
	}
	response, err := broker.GetMetadata(sarama.NewMetadataRequest(config.Version, []string{m.topic}))
	if err != nil {
		return origin{}, err
	}
	if response.ClusterID == nil || len(response.Topics) != 1 || response.Topics[0].Uuid == (sarama.Uuid{}) {
		return origin{}, errors.New("the topic is missing, or Kafka is older than 2.8")
	}
	return origin{cluster: *response.ClusterID, topic: response.Topics[0].Uuid.String()}, nil
}
