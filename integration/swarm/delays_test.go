package swarm

import (
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
)

// dueMetadata holds a delayed message's exact due time. Watermill's own metadata drops the fraction
// of a second, and the outbox removes it.
const dueMetadata = "due"

// drawDelay returns the delay for the event with the given number, or 0 if it has none.
func (r *run) drawDelay(number int) time.Duration {
	random := dice(r.seed, "delay", number)
	if !r.has(delays) || random.IntN(3) == 0 {
		return 0
	}

	// A due time may have passed, be within the current second, meet the faults, or outlast them.
	longest := pick(random, []time.Duration{-time.Minute, time.Second, 10 * r.unit, 10 * r.unit, r.stormLength()})
	return time.Duration(random.Float64() * float64(longest))
}

// delayedRole returns the role of the delayed message that a handler returns or publishes along
// with an event's immediate messages. It's empty if there is no such message.
func (r *run) delayedRole(e *event, way kind) string {
	switch {
	case e.delay == 0:
		return ""
	case way == forwarded:
		return "o-later"
	// A returned message is delayed only if the handler's publisher is the outbox's.
	case r.has(returns) && r.has(onePublisher):
		return "r-later"
	}
	return ""
}

// setDelay delays msg in one of the two ways that Watermill offers.
func (r *run) setDelay(msg *message.Message, duration time.Duration) {
	due := time.Now().Add(duration)
	msg.Metadata[dueMetadata] = due.Format(time.RFC3339Nano)

	if r.setup[delays] == "context" {
		msg.SetContext(delay.WithContext(msg.Context(), delay.For(duration)))
		return
	}

	const offsetSeconds = -(3*60 + 30) * 60
	delay.Message(msg, delay.Until(due.In(time.FixedZone("Newfoundland", offsetSeconds))))
}

func isDelayed(msg *message.Message) bool {
	return msg.Metadata[dueMetadata] != ""
}

// noteIfEarly records a delayed message that has reached the broker before its due time.
func (p publisher) noteIfEarly(msg *message.Message) {
	due := must(time.Parse(time.RFC3339Nano, msg.Metadata[dueMetadata]))
	if left := time.Until(due); left > 0 {
		p.note(p.name, early, msg.Metadata["subject"], left.String())
	}
}

// hasPublishedDelayed reports whether the event's returned or published delayed message, if it has
// one, has reached the broker.
func (c *course) hasPublishedDelayed(way kind) bool {
	role := c.delayedRole(c.event, way)
	if role == "" {
		return true
	}
	return slices.ContainsFunc(c.find(delayed, c.subject), func(e entry) bool { return e.role == role })
}
