package batch

import (
	"sync"
	"sync/atomic"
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
	// running counts the batches that have begun and not ended.
	running int
	small   smallBatches
}

// batch is a group of events that try to commit in one transaction. Each event is a member, and the goroutine of the first one runs the batch.
type batch struct {
	// members and previous are nil once the batch has begun.
	members  []*Member
	previous *batch
	bytes    int

	beganAt time.Time
	// hasWaited reports whether another batch was running when the first member joined.
	hasWaited bool
	// mayLend reports whether the members may stop counting against the subscriber's limit of messages in flight, so that it can
	// deliver the events of the next batch. It is false if too many batches were running when this one began.
	mayLend   bool
	hasFailed bool
	// hasProgressed is set whenever some members have finished an attempt. The next batch clears it at intervals. If it stays clear,
	// this batch may hang, so the next one stops waiting.
	hasProgressed atomic.Bool

	// begun is closed when this batch begins. Later, letNextBegin closes nextMayBegin, for which the next batch waits.
	begun, nextMayBegin chan struct{}
	letNextBegin        func()
}

// join adds an event to the last batch, or to a new one if that is full or has begun.
func (q *queue) join(m *Member) (b *batch, isFirst bool) {
	bytes := size(m.Msg)
	q.mu.Lock()
	defer q.mu.Unlock()
	if b = q.last; b == nil || b.members == nil || len(b.members) == limits.MaxBatchEvents || b.bytes+bytes > limits.MaxBatchBytes {
		b = q.add()
	}
	b.members, b.bytes = append(b.members, m), b.bytes+bytes
	return b, len(b.members) == 1
}

func (q *queue) add() *batch {
	b := &batch{previous: q.last, hasWaited: q.running > 0, begun: make(chan struct{}), nextMayBegin: make(chan struct{})}
	b.letNextBegin = sync.OnceFunc(func() { close(b.nextMayBegin) })
	q.last = b
	return b
}

// begin waits for the batch's turn and closes it to further events. It returns the members in the order of their arrival.
func (q *queue) begin(b *batch) (members []*Member) {
	if b.previous != nil {
		// If the patience began earlier, all batches of a long queue would lose it at the same moment.
		<-b.previous.begun
		for !wait.ClosesWithin(b.previous.nextMayBegin, limits.BatchPatience) {
			if !b.previous.hasProgressed.Swap(false) {
				break
			}
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.running++
	members, b.members, b.previous = b.members, nil, nil
	b.beganAt, b.mayLend = time.Now(), q.running <= limits.MaxLendingBatches
	close(b.begun)
	return members
}

// end notes that a batch has finished, and lets the next one begin. If batches stay small, it returns a log line with advice, but only once.
func (q *queue) end(b *batch, members []*Member) (advice string) {
	q.mu.Lock()
	q.running--
	advice = q.small.count(b, members)
	q.mu.Unlock()
	// The scheduler prefers the goroutine that was woken last, and the database is idle until that one runs.
	b.letNextBegin()
	return advice
}

func size(msg *message.Message) int {
	bytes := len(msg.UUID) + len(msg.Payload)
	for name, value := range msg.Metadata {
		bytes += len(name) + len(value)
	}
	return bytes
}
