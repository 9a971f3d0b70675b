package swarm

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// This file follows each ack. The rule that no event is lost is not enough, because a copy or a redelivery often hides a wrong ack.

// awaitAck reports whether the process acks a message that it has had since the given time. It also notes an ack that the broker
// no longer waits for, because another broker would accept that.
func (p *process) awaitAck(r *record, msg *message.Message, since time.Time) bool {
	// An ack can still reach the broker in the moment of a crash.
	ctx, cancel := wait.Outlast(p.alive, p.alive.Done(), 5*time.Second)
	defer cancel()
	select {
	case <-msg.Acked():
		p.addSpan(entry{actor: p.name, kind: acked, subject: r.subject}, since, 0)
		return true
	case <-msg.Nacked():
	case <-ctx.Done():
	}
	return false
}

// findGroundlessAck looks for an ack whose instance has not finished the event while it had the message.
func (s *snapshot) findGroundlessAck() (string, []string) {
	for _, ack := range s.all(acked) {
		if handler, _, _ := strings.Cut(ack.subject, "/"); !slices.Contains(s.handlers, handler) {
			continue
		}
		if !slices.ContainsFunc(s.about(ack.subject), func(e entry) bool { return s.allows(e, ack) }) {
			return fmt.Sprint("nothing has finished the event before this ack:\n", ack), []string{ack.subject}
		}
	}
	return "", nil
}

// allows reports whether an entry allows an ack. The library's word for a commit or a duplicate counts only if the database agrees.
func (s *snapshot) allows(e, ack entry) bool {
	c := s.courses[e.subject]
	switch {
	case e.actor != ack.actor || !e.overlaps(ack):
		return false
	case e.kind != processed && e.kind != duplicate:
		return e.kind == deadLetter || e.detail == andParked
	// A claim has no effect if a person has dropped the event, or if the handler has committed early.
	case e.kind == duplicate && (c.isDropped || c.saw(dropped, c.subject) || c.flaw == earlyCommits), c.age > 0:
		return true
	}
	return c.isDone() && c.startOfCommittedRun().at <= ack.at
}
