package kafkamessage

import (
	"sync"
	"sync/atomic"
	"time"
)

// These limits determine how far a partition is read ahead of an event that hangs or keeps failing.
// They bound both memory use and the number of events that Kafka redelivers after a crash.
const (
	// maxWaitingBytes limits the size of the events that are waiting for an earlier event with the
	// same key.
	maxWaitingBytes = 4 << 20

	// maxInProgressBytes limits the size of the events in progress. It only stops the reading once
	// there are more queues than slots, so that large events can still use every slot.
	maxInProgressBytes = 4 << 20

	// extraQueuesPerSlot and maxExtraQueues limit how many more queues than slots there can be. The
	// extra queues keep handlers busy while failing events pause between attempts. Each one costs a
	// goroutine, even if its event is only waiting for a slot.
	extraQueuesPerSlot = 3
	maxExtraQueues     = 96

	// maxLoansPerSlot limits how many extra queues a partition gets for events that have lent out
	// their slot, as a multiple of the subscriber's concurrency.
	maxLoansPerSlot = 100

	// maxReadAhead limits the number of events from the oldest unfinished one onward.
	maxReadAhead = 10_000

	// maxDelay limits how long later events are processed while one event holds back the committed
	// offset. Kafka can still redeliver those events, and they would be applied twice if their
	// claims had expired by then.
	maxDelay = time.Hour
)

// scheduler decides which of a partition's events can run concurrently, and which offset is safe to
// commit.
//
// It tracks each event in two places. The [keyQueue] for the event's ordering key determines when
// the event can start. The window lists the events of all keys in offset order, and determines how
// far the checkpoint can advance.
//
// A started event still needs a [slot], its share of the concurrency limit, which the middleware
// can lend to other events while this one waits. An ordered batch can also invite an event to start
// before it reaches the front of its queue (see [deliveryAttempt.Invite]).
type scheduler struct {
	// concurrency is the subscriber's number of slots.
	concurrency int

	// maxQueues limits the number of queues, before any allowance for lent slots.
	maxQueues int

	// startDelivery runs a delivery in the background and then calls endDelivery. It's called with
	// mu held, and returns false if the partition is lost.
	startDelivery func(d *deliveryAttempt) bool

	// lentSlots counts the events that have lent out their slot. Each of them makes room for
	// another queue.
	lentSlots atomic.Int64

	// hasProgress is set when an event finishes, and cleared by [scheduler.takeProgress].
	hasProgress atomic.Bool

	// mu guards the fields below, including the queues and their entries.
	mu sync.Mutex

	// queues has a queue for each ordering key with unfinished events.
	queues map[string]*keyQueue

	inProgress      int // events that have a delivery
	invited         int // events in progress beyond the first of each queue
	inProgressBytes int // total size of the events in progress
	waitingBytes    int // total size of the other unfinished events

	// window holds the oldest unfinished event and every later one, finished or not. Their offsets
	// may have gaps.
	window []*queueEntry

	// windowMovedAt is when the window's first event became the first.
	windowMovedAt time.Time

	// lastFinishedAt is when an event last finished.
	lastFinishedAt time.Time

	// lastOffset is the offset of the last record that was added or skipped. Only the assignment's
	// goroutine writes it, so that goroutine may read it without holding mu.
	lastOffset int64

	checkpoint *checkpoint
}

func newScheduler(concurrency int, saved *checkpoint, startDelivery func(d *deliveryAttempt) bool) *scheduler {
	// Without concurrency, a single queue keeps the whole partition in order.
	maxQueues := 1
	if concurrency > 1 {
		maxQueues = concurrency + min(extraQueuesPerSlot*concurrency, maxExtraQueues)
	}

	return &scheduler{
		concurrency:   concurrency,
		maxQueues:     maxQueues,
		startDelivery: startDelivery,
		queues:        make(map[string]*keyQueue),
		checkpoint:    saved,
	}
}

// add queues an event, and starts it if it doesn't have to wait for an earlier one.
func (s *scheduler) add(entry *queueEntry) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.addToWindowLocked(entry)
	s.addToQueueLocked(entry)
	s.startIfReadyLocked(entry)
}

// endDelivery records the result of a delivery and starts whatever can run next. An event that
// wasn't acked stays in its queue and is delivered again.
func (s *scheduler) endDelivery(d *deliveryAttempt, isAcked bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	entry := d.entry
	s.clearInProgressLocked(entry)

	if isAcked {
		next := entry.next // finishLocked clears the link
		s.finishLocked(entry)
		s.startIfReadyLocked(next)
	} else {
		if !d.isPostponed.Load() {
			entry.hasFailed = true
		}
		s.waitingBytes += entry.size // The event goes back to waiting.
		s.startIfReadyLocked(entry)
	}

	// The end of this delivery may have made room for an invited event.
	s.startIfReadyLocked(d.queue.waitingForRoom)
}

// skipIfFinished moves past an event if an earlier session already finished it, and reports whether
// it did.
func (s *scheduler) skipIfFinished(offset int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.checkpoint.isFinished(offset) {
		return false
	}

	s.lastOffset = offset
	s.advanceCheckpointLocked()
	return true
}

// hasRoom reports whether the read-ahead limits allow another event to be added.
func (s *scheduler) hasRoom() bool {
	_, delay := s.oldestUnfinished()
	return s.isWithinSizeLimits() && delay < maxDelay
}

func (s *scheduler) isWithinSizeLimits() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	lentAllowance := min(int(s.lentSlots.Load()), maxLoansPerSlot*s.concurrency)
	fitsQueues := len(s.queues) < s.maxQueues+lentAllowance
	fitsWaiting := s.waitingBytes < maxWaitingBytes
	fitsInProgress := s.inProgressBytes < maxInProgressBytes || len(s.queues) <= s.concurrency
	fitsCheckpoint := s.lastOffset < s.checkpoint.offset+maxSpan
	fitsWindow := len(s.window) < maxReadAhead

	return fitsQueues && fitsWaiting && fitsInProgress && fitsCheckpoint && fitsWindow
}

// oldestUnfinished returns the offset of the oldest unfinished event and how long it has held back
// the checkpoint. Both are zero if every event is finished.
func (s *scheduler) oldestUnfinished() (offset int64, delay time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if len(s.window) == 0 {
		return 0, 0
	}
	return s.window[0].offset, time.Since(s.windowMovedAt)
}

// hasFinishedWithin reports whether any event has finished in the last period.
func (s *scheduler) hasFinishedWithin(period time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	return time.Since(s.lastFinishedAt) < period
}

// hasQueue reports whether an event with the ordering key is unfinished.
func (s *scheduler) hasQueue(key string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.queues[key] != nil
}

// isBusy reports whether any event is in progress.
func (s *scheduler) isBusy() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.inProgress > 0
}

// takeProgress reports whether an event has finished since the last call.
func (s *scheduler) takeProgress() bool {
	return s.hasProgress.Swap(false)
}

// withCheckpoint calls read with the current checkpoint, and holds s.mu until read returns.
func (s *scheduler) withCheckpoint(read func(*checkpoint)) {
	s.mu.Lock()
	defer s.mu.Unlock()

	read(s.checkpoint)
}

func (s *scheduler) addToWindowLocked(entry *queueEntry) {
	if len(s.window) == 0 {
		s.windowMovedAt = time.Now()
	}
	s.window = append(s.window, entry)
	s.lastOffset = entry.offset
	s.advanceCheckpointLocked()
}

func (s *scheduler) addToQueueLocked(entry *queueEntry) {
	queue := s.queues[entry.key]
	if queue == nil {
		queue = &keyQueue{}
		s.queues[entry.key] = queue
	} else {
		// The event has to wait, so don't let it keep its whole record batch in memory.
		entry.record = cloneRecord(entry.record)
	}

	queue.push(entry)
	s.waitingBytes += entry.size
}

// startIfReadyLocked starts a waiting event if it's at the front of its queue or has been invited.
// entry may be nil.
func (s *scheduler) startIfReadyLocked(entry *queueEntry) {
	if entry == nil || !entry.isWaiting() {
		return
	}

	var token any
	if entry.prev != nil {
		token = s.takeInvitationLocked(entry)
		if token == nil {
			return
		}
	}

	d := &deliveryAttempt{scheduler: s, queue: entry.queue, entry: entry, token: token}
	isStarted := s.startDelivery(d)
	if isStarted {
		s.waitingBytes -= entry.size
		s.setInProgressLocked(entry, d)
	}
}

func (s *scheduler) setInProgressLocked(entry *queueEntry, d *deliveryAttempt) {
	entry.delivery = d

	s.inProgress++
	s.inProgressBytes += entry.size

	entry.queue.inProgress++
	if entry.queue.inProgress > 1 {
		s.invited++
	}
}

func (s *scheduler) clearInProgressLocked(entry *queueEntry) {
	entry.delivery = nil
	entry.decoded = nil // a message can only be delivered once

	s.inProgress--
	s.inProgressBytes -= entry.size

	entry.queue.inProgress--
	if entry.queue.inProgress > 0 {
		s.invited--
	}
}

// finishLocked removes an acked event from its queue and records it in the checkpoint.
func (s *scheduler) finishLocked(entry *queueEntry) {
	entry.queue.remove(entry)
	if entry.queue.length == 0 {
		delete(s.queues, entry.key)
	}

	entry.setFinished()
	s.lastFinishedAt = time.Now()
	s.hasProgress.Store(true)
	s.checkpoint.finish(entry.offset)

	for len(s.window) > 0 && s.window[0].isFinished() {
		s.window = s.window[1:]
		s.windowMovedAt = time.Now()
	}
	s.advanceCheckpointLocked()
}

// advanceCheckpointLocked moves the checkpoint to the oldest unfinished event, or past the last
// record if every event is finished.
func (s *scheduler) advanceCheckpointLocked() {
	if len(s.window) == 0 {
		s.checkpoint.advance(s.lastOffset + 1)
		return
	}
	s.checkpoint.advance(s.window[0].offset)

	// Reading only stops once an event lies beyond the checkpoint's span, so the newest event may
	// have finished before the checkpoint could record it.
	newest := s.window[len(s.window)-1]
	if newest.isFinished() {
		s.checkpoint.finish(newest.offset)
	}
}
