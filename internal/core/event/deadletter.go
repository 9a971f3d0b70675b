package event

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// These are the metadata keys in which Watermill's PoisonQueue says where and why a message failed.
const (
	failedHandlerMetadata = "handler_poisoned"
	failedTopicMetadata   = "topic_poisoned"
	failureMetadata       = "reason_poisoned"
)

// CheckDeadLetter returns an error if msg, which has no claim, is a replayed dead letter that failed
// in another of its topic's handlers. This handler got the event at the same time, so the claim is
// probably missing only because it has expired.
//
// Acking the message would be a guess that can lose the event. The handler may have failed too, or
// have replaced the one that failed, or the metadata may have been copied to a new event.
func (r *Reader) CheckDeadLetter(msg *message.Message, attempt Info) error {
	if !r.mayOutliveClaim(msg, attempt.Topic) {
		return nil
	}

	// A PoisonQueue turns our refusal into a dead letter that names the refusing handler.
	if fault.IsOtherDeadLetter(msg.Metadata[failureMetadata]) {
		return fault.ErrOtherDeadLetter
	}

	// A renamed handler keeps the subscriber ID of its old name.
	failedIn := msg.Metadata[failedHandlerMetadata]
	if failedIn == "" || failedIn == attempt.Handler || r.SubscriberPrefix+failedIn == attempt.SubscriberID {
		return nil
	}
	return fmt.Errorf("replayed after failing in %.255q: %w", failedIn, fault.ErrOtherDeadLetter)
}

// UnmarkDeadLetter removes a replayed dead letter's topic from the handler's own copy of the
// message. If the handler copied that entry to a new event for the same topic,
// [Reader.CheckDeadLetter] would take the new event for a dead letter.
func (r *Reader) UnmarkDeadLetter(handlerCopy *message.Message, topic string) {
	if r.mayOutliveClaim(handlerCopy, topic) {
		delete(handlerCopy.Metadata, failedTopicMetadata)
	}
}

// mayOutliveClaim reports whether msg is a dead letter that's back on the topic where it failed, and
// may be older than its claims. A replay horizon rules that out, since it's within the retention.
func (r *Reader) mayOutliveClaim(msg *message.Message, topic string) bool {
	return r.HasRetention && r.Horizon == nil && topic != "" && msg.Metadata[failedTopicMetadata] == topic
}
