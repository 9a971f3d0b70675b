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

// turn is one delivery of an event. The middleware sees it as an [orderedLine].
type turn struct {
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
func (t *turn) Token() any { return t.token }

// Postpone implements [orderedLine].
func (t *turn) Postpone() { t.isPostponed.Store(true) }

// Length implements [orderedLine].
func (t *turn) Length() int {
	t.partition.mu.Lock()
	defer t.partition.mu.Unlock()
	return t.line.length
}

// Invite implements [orderedLine].
func (t *turn) Invite(msg *message.Message, token any) {
	t.partition.mu.Lock()
	defer t.partition.mu.Unlock()
	if msg == t.msg && t.event.turn == t && !t.event.hasFailed {
		t.invitation = token
		t.partition.startIfDue(t.event.later)
	}
}
