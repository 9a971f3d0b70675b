package kafkamessage

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"sync"
)

// maxInstanceIDLength is Kafka's limit on the length of a static member ID, in bytes.
const maxInstanceIDLength = 249

// memberNumber distinguishes the subscriptions in this process that read the same topic in the same
// consumer group, so that each gets its own static member ID.
type memberNumber struct {
	brokers string
	group   string
	topic   string

	// value counts from 0, separately for each combination of the fields above.
	value int
}

// memberNumbersInUse is the set of every [memberNumber] that belongs to a subscription. It has to
// be global because Watermill's CQRS processors create a separate subscriber for each handler.
var memberNumbersInUse sync.Map

// acquireMemberNumber takes the lowest free number. The caller must release it when the
// subscription ends.
func acquireMemberNumber(brokers []string, group, topic string) memberNumber {
	sortedBrokers := slices.Sorted(slices.Values(brokers))
	number := memberNumber{brokers: strings.Join(sortedBrokers, ","), group: group, topic: topic}

	for {
		_, isTaken := memberNumbersInUse.LoadOrStore(number, nil)
		if !isTaken {
			return number
		}
		number.value++
	}
}

func (n memberNumber) release() {
	memberNumbersInUse.Delete(n)
}

// instanceID derives the subscription's static member ID from the configured one, if any. The
// result is the same after a restart but differs between subscriptions, since members with the same
// ID would inherit each other's partitions.
func (n memberNumber) instanceID(configured string) string {
	if configured == "" {
		return ""
	}

	id := fmt.Sprintf("%s.%s.%d", configured, n.topic, n.value)
	if len(id) > maxInstanceIDLength {
		// Keep a readable prefix, and let a hash make the ID unique.
		return fmt.Sprintf("%.100s.%x", id, sha256.Sum256([]byte(id)))
	}
	return id
}
