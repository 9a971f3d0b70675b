package swarm

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// retiredTopic has no queue, so the broker refuses its messages until the person discards them. The
// usual rules then require an empty outbox, and that all other messages have arrived in order.
const retiredTopic = "retired"

// publishRetired publishes a message to [retiredTopic] for some events, with the event's delay.
func (in *instance) publishRetired(ctx context.Context, e *event, row effect) error {
	if !in.has(discardTopic) || in.below(discardTopic, 4) > 0 {
		return nil
	}

	msgs := []*message.Message{in.message(ctx, e, row, "retired")}
	if e.delay != 0 {
		later := in.message(ctx, e, row, "retired-later")
		in.setDelay(later, e.delay)
		msgs = append(msgs, later)
	}
	return in.outbox.Publish(retiredTopic, msgs...)
}

func (p *person) discardRetired() {
	if p.has(discardTopic) && p.command("", "discard-outbox", "idempotency_outbox", "--topic", retiredTopic) {
		p.use(discardTopic)
	}
}
