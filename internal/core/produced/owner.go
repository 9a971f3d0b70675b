package produced

import (
	"errors"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

var errOrphaned = errors.New("no handler of this process replaces the one that returned them; " +
	"start one, or discard them with DeleteProduced")

// Neighbors tells a handler's recovery job about the other handlers in the process.
type Neighbors interface {
	// HasSubscription reports whether any handler consumes the topic.
	HasSubscription(topic string) bool

	// IsRunning reports whether a running handler has the subscriber ID.
	IsRunning(subscriberID string) bool
}

// leftoverOwner says which handler in this process should publish an event's leftovers.
type leftoverOwner uint8

const (
	// ownerNone means that the original handler isn't running here, and that this handler doesn't
	// replace it. Another handler's job may still take the messages over.
	ownerNone leftoverOwner = iota

	ownerThisHandler
	ownerOtherHandler
)

// ownerOf decides who should publish an event's stored messages. Handlers and topics may have been
// renamed since the messages were stored, so a handler also takes over the messages of one that it
// appears to replace.
func (r *recovery) ownerOf(record *event.Record) leftoverOwner {
	// Messages that were stored with version 3 of the tables don't record their destination.
	destination, hasDestination := record.Produced[0].Metadata[topicMetadata]
	isSameDestination := hasDestination && destination == r.publishTopic
	isSameSource := record.Topic == r.source.topic

	if record.SubscriberID == r.source.subscriberID {
		// Handlers for different topics can share a subscriber ID. If none of them consumes the
		// event's topic, that topic has been renamed.
		isSourceConsumed := r.neighbors.HasSubscription(record.Topic)

		switch {
		case isSameSource || isSameDestination:
			return ownerThisHandler
		case isSourceConsumed:
			return ownerOtherHandler
		case !hasDestination:
			return ownerThisHandler
		default:
			return ownerNone
		}
	}

	if r.neighbors.IsRunning(record.SubscriberID) {
		return ownerOtherHandler
	}

	// The event's handler has either been renamed or belongs to another service. That service could
	// be using a different broker, so only a close match is safe to take over.
	hasGainedPrefix := strings.HasSuffix(r.source.subscriberID, "."+record.SubscriberID)
	looksRenamed := isSameDestination || (!hasDestination && hasGainedPrefix)
	if isSameSource && looksRenamed {
		return ownerThisHandler
	}
	return ownerNone
}
