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
	// open counts the batches that have not ended, and running those of them that have begun.
	open, running int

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
	// mayLend reports whether the members may give their slots to further messages.
	mayLend bool

	// previous is closed when this batch may begin, and is nil for the first. admitNext closes next.
	previous, next chan struct{}
	admitNext      func()
	done           chan struct{}
}

// join adds an event to the last batch, or to a new one if that is full or has begun.
func (q *queue) join(m *Member) (b *batch, isFirst bool) {
	bytes := size(m.Msg)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.open > 0 {
		q.alone = 0
	}
	if b = q.last; b == nil || b.members == nil || len(b.members) == limits.MaxBatchEvents || b.bytes+bytes > limits.MaxBatchBytes {
		b = q.add()
	}
	b.members, b.bytes = append(b.members, m), b.bytes+bytes
	return b, len(b.members) == 1
}

func (q *queue) add() *batch {
	b := &batch{next: make(chan struct{}), done: make(chan struct{})}
	b.admitNext = sync.OnceFunc(func() { close(b.next) })
	if q.last != nil {
		b.previous = q.last.next
	}
	q.last = b
	q.open++
	return b
}

// begin waits for the batch's turn and closes it to further events. It returns the members in the order of their arrival.
func (q *queue) begin(b *batch) (members []*Member) {
	if b.previous != nil {
		wait.ClosesWithin(b.previous, limits.BatchPatience)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.running++
	members, b.members, b.beganAt, b.mayLend = b.members, nil, time.Now(), q.running <= limits.MaxLendingBatches
	return members
}

// end wakes the members and the next batch.
func (q *queue) end(b *batch) {
	q.mu.Lock()
	q.open--
	q.running--
	q.mu.Unlock()
	close(b.done)
	// The scheduler prefers the goroutine that was woken last, and the database is idle until that one runs.
	b.admitNext()
}

// endAlone ends a batch of one event. It reports once that the handler is busy although its events never meet, so that something keeps
// them apart. At a low rate, they are alone by chance.
func (q *queue) endAlone(b *batch) (areKeptApart bool) {
	defer q.end(b)
	q.mu.Lock()
	defer q.mu.Unlock()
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
