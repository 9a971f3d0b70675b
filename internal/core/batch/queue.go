package batch

import (
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// queue gathers the events that arrive while a batch runs. So batches grow with the load, and need no timer.
type queue struct {
	mu sync.Mutex
	// last is nil before the first event.
	last *batch

	// alone counts the events in a row that have met no other. The first of them began at aloneSince, and together they took aloneFor.
	alone      int
	aloneSince time.Time
	aloneFor   time.Duration
	hasLogged  bool
}

// batch is begun by its first member. The others wait until it is done.
type batch struct {
	// members is nil once the batch has begun.
	members []*Member
	bytes   int
	beganAt time.Time
	// mayBegin belongs to the batch before this one.
	mayBegin <-chan struct{}
	done     chan struct{}
}

// join adds an event to the last batch, or to a new one if that is full or has begun.
func (q *queue) join(m *Member) (b *batch, isFirst bool) {
	bytes := size(m.Msg)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.last == nil {
		q.last = &batch{done: make(chan struct{})}
		close(q.last.done)
	}
	b = q.last
	if !wait.IsClosed(b.done) {
		q.alone = 0
	}
	if b.members == nil || len(b.members) == limits.MaxBatchEvents || b.bytes+bytes > limits.MaxBatchBytes {
		b = &batch{mayBegin: b.done, done: make(chan struct{})}
		q.last = b
	}
	b.members, b.bytes = append(b.members, m), b.bytes+bytes
	return b, len(b.members) == 1
}

// begin closes a batch to further events, and returns its members in the order of their arrival.
func (q *queue) begin(b *batch) (members []*Member) {
	q.mu.Lock()
	defer q.mu.Unlock()
	members, b.members, b.beganAt = b.members, nil, time.Now()
	return members
}

// endAlone ends a batch of one event. It reports once that the handler is busy although its events never meet, so that something keeps
// them apart. At a low rate, they are alone by chance.
func (q *queue) endAlone(b *batch) (areKeptApart bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	close(b.done)
	if q.alone++; q.alone == 1 {
		q.aloneSince, q.aloneFor = b.beganAt, 0
	}
	q.aloneFor += time.Since(b.beganAt)
	if q.alone < limits.ManyAlone {
		return false
	}
	// Between two events, the broker may take a few times as long as the handler.
	areKeptApart = !q.hasLogged && q.aloneFor >= time.Since(q.aloneSince)/4
	q.alone, q.hasLogged = 0, q.hasLogged || areKeptApart
	return areKeptApart
}

func size(msg *message.Message) int {
	bytes := len(msg.UUID) + len(msg.Payload)
	for name, value := range msg.Metadata {
		bytes += len(name) + len(value)
	}
	return bytes
}
