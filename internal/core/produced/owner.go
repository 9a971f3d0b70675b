package produced

import (
	"errors"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

var errOrphaned = errors.New("no handler in this process matches the one that returned these messages; " +
	"run a handler with the original subscriber ID and topics, " +
	"or discard the messages with the store's DeleteProduced method")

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

// ownerOf decides who should publish a stored message. Handlers and topics may have been
// renamed since the messages were stored, so a handler also takes over the messages of one that it
// appears to replace.
func (r *recovery) ownerOf(from origin, stored *message.Message) leftoverOwner {
	destination := r.compareDestination(stored)
	if from.subscriberID == r.source.subscriberID {
		return r.ownerWithSameID(from, destination)
	}
	return r.ownerWithOtherID(from, destination)
}

// destinationMatch says how a stored message's topic compares with the one this handler publishes
// to.
type destinationMatch uint8

const (
	// destinationUnknown applies to messages that were stored with version 3 of the tables, which
	// don't record their topic.
	destinationUnknown destinationMatch = iota

	destinationSame
	destinationOther
)

func (r *recovery) compareDestination(stored *message.Message) destinationMatch {
	topic, ok := stored.Metadata[topicMetadata]
	switch {
	case !ok:
		return destinationUnknown
	case topic == r.publishTopic:
		return destinationSame
	default:
		return destinationOther
	}
}

// ownerWithSameID finds the owner of an event that has this handler's subscriber ID.
func (r *recovery) ownerWithSameID(from origin, destination destinationMatch) leftoverOwner {
	isSourceConsumed := r.neighbors.HasSubscription(from.topic)

	switch {
	case from.topic == r.source.topic || destination == destinationSame:
		return ownerThisHandler
	case isSourceConsumed:
		// Handlers for different topics can share a subscriber ID.
		return ownerOtherHandler
	case destination == destinationUnknown:
		// None of this middleware's handlers consumes the event's topic, so assume that it was
		// renamed.
		return ownerThisHandler
	default:
		// This handler would publish the messages to the wrong topic.
		return ownerNone
	}
}

// ownerWithOtherID finds the owner of an event that has a different subscriber ID.
func (r *recovery) ownerWithOtherID(from origin, destination destinationMatch) leftoverOwner {
	if r.neighbors.IsRunning(from.subscriberID) {
		return ownerOtherHandler
	}

	// The event's handler has either been renamed or belongs to another service. That service could
	// be using a different broker, so only a close match is safe to take over.
	hasGainedPrefix := strings.HasSuffix(r.source.subscriberID, "."+from.subscriberID)
	looksRenamed := destination == destinationSame || (destination == destinationUnknown && hasGainedPrefix)
	if from.topic == r.source.topic && looksRenamed {
		return ownerThisHandler
	}
	return ownerNone
}
