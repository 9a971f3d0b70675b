package kafkamessage

import (
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"
)

// line has the unfinished events of one ordering key. Only the first may start, unless an ordered batch handler invites others. The
// middleware keeps the order then.
type line struct {
	last            *event
	length, started int
	// delayed was invited when the partition had no room for it.
	delayed *event
}

func (l *line) add(e *event) {
	if l.last != nil {
		l.last.later = e
	}
	e.line, e.earlier, l.last = l, l.last, e
	l.length++
}

func (l *line) remove(e *event) {
	if e.earlier != nil {
		e.earlier.later = e.later
	}
	if e.later != nil {
		e.later.earlier = e.earlier
	} else {
		l.last = e.earlier
	}
	l.length--
}

// handover is one delivery of an event. The middleware sees it as an [orderedLine].
type handover struct {
	partition   *partition
	line        *line
	event       *event
	msg         *message.Message
	token       any
	isPostponed atomic.Bool
	// invitation is the token for the next event, until that starts. The partition's lock guards it.
	invitation any
}

// Token implements [orderedLine].
func (h *handover) Token() any { return h.token }

// Postpone implements [orderedLine].
func (h *handover) Postpone() { h.isPostponed.Store(true) }

// Length implements [orderedLine].
func (h *handover) Length() int {
	h.partition.mu.Lock()
	defer h.partition.mu.Unlock()
	return h.line.length
}

// Invite implements [orderedLine].
func (h *handover) Invite(msg *message.Message, token any) {
	h.partition.mu.Lock()
	defer h.partition.mu.Unlock()
	if msg == h.msg && h.event.handover == h && !h.event.hasFailed {
		h.invitation = token
		h.partition.startIfDue(h.event.later)
	}
}
