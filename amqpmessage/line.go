package amqpmessage

import (
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
)

// place is the position of a message in the line of its ordering key. The message is delivered when all earlier ones have finished,
// unless an ordered batch handler invites it before. The middleware keeps the order then.
type place struct {
	// earlier is nil once all earlier messages have finished.
	earlier *place
	// length counts the unfinished messages of the line.
	length *atomic.Int64
	// invitation has the token for the next message, until that takes it.
	invitation chan any
	finished   chan struct{}
	// hasFailed keeps a message that fails again and again from inviting others each time.
	hasFailed atomic.Bool
}

// newPlace takes nil for the first message of a line.
func newPlace(earlier *place) *place {
	p := &place{earlier: earlier, invitation: make(chan any, 1), finished: make(chan struct{})}
	if earlier != nil {
		p.length = earlier.length
	} else {
		p.length = new(atomic.Int64)
	}
	p.length.Add(1)
	return p
}

// awaitHandover waits until the message may be delivered.
func (p *place) awaitHandover() *handover {
	h := &handover{place: p}
	if p.earlier != nil {
		select {
		case h.token = <-p.earlier.invitation:
		case <-p.earlier.finished:
		}
	}
	return h
}

// awaitEarlier waits until all earlier messages have finished.
func (p *place) awaitEarlier() {
	if p.earlier != nil {
		<-p.earlier.finished
		p.earlier = nil
	}
}

// finish lets the next message go on.
func (p *place) finish() {
	p.awaitEarlier()
	p.length.Add(-1)
	close(p.finished)
}

// handover is one delivery of a message. The middleware sees it as an [orderedLine].
type handover struct {
	*place
	msg         *message.Message
	token       any
	isPostponed atomic.Bool
}

// Token implements [orderedLine].
func (h *handover) Token() any { return h.token }

// Length implements [orderedLine].
func (h *handover) Length() int { return int(h.length.Load()) }

// Postpone implements [orderedLine].
func (h *handover) Postpone() { h.isPostponed.Store(true) }

// Invite implements [orderedLine].
func (h *handover) Invite(msg *message.Message, token any) {
	if msg != h.msg || h.hasFailed.Load() {
		return
	}
	// If the token of an earlier handover is still there, the middleware postpones the next message once more.
	select {
	case h.invitation <- token:
	default:
	}
}
