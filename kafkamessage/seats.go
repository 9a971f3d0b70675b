package kafkamessage

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// maxInstanceID is Kafka's limit for the ID of a static member, in bytes.
const maxInstanceID = 249

// seat is the place of a subscription among those of this process that read one topic in one group.
type seat struct {
	brokers, group, topic string
	number                int
}

// seats has a key for each seat that is taken. It spans subscribers, because Watermill's CQRS processors make one for each handler.
var seats sync.Map

// takeSeat returns the first free seat.
func (s *Subscriber) takeSeat(topic string) seat {
	free := seat{brokers: strings.Join(slices.Sorted(slices.Values(s.config.Brokers)), ","), group: s.config.ConsumerGroup, topic: topic}
	for ; ; free.number++ {
		if _, isTaken := seats.LoadOrStore(free, nil); !isTaken {
			return free
		}
	}
}

func (s seat) leave() { seats.Delete(s) }

// instanceID returns a static ID that is the same after a restart. Members with one ID would inherit each other's partitions.
func (s seat) instanceID(configured string) string {
	if configured == "" {
		return ""
	}
	id := fmt.Sprintf("%s.%s.%d", configured, s.topic, s.number)
	if len(id) > maxInstanceID {
		return fmt.Sprintf("%.100s.%x", id, sha256.Sum256([]byte(id)))
	}
	return id
}
