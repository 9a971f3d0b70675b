package kafkamessage

import "github.com/IBM/sarama"

// keyQueue holds a partition's unfinished events with one ordering key, in offset order. Only the
// first event may be delivered, unless later ones are invited (see [deliveryAttempt.Invite]). An
// invited event can finish before the ones ahead of it, so the queue is a doubly linked list.
//
// Queues and their entries are guarded by scheduler.mu. A delivery can read its own entry's record,
// decoded and hasFailed fields without the lock, since they don't change until it ends.
type keyQueue struct {
	tail   *queueEntry
	length int

	// inProgress counts the entries that have a delivery.
	inProgress int

	// waitingForRoom is the last entry that was invited while the scheduler had no room for it. It
	// gets another chance whenever one of the queue's deliveries ends. The field is never cleared,
	// so the entry may have started or finished since.
	waitingForRoom *queueEntry
}

func (q *keyQueue) push(entry *queueEntry) {
	entry.queue = q
	entry.prev = q.tail

	if q.tail != nil {
		q.tail.next = entry
	}
	q.tail = entry
	q.length++
}

func (q *keyQueue) remove(entry *queueEntry) {
	if entry.prev != nil {
		entry.prev.next = entry.next
	}
	if entry.next != nil {
		entry.next.prev = entry.prev
	} else {
		q.tail = entry.prev
	}
	q.length--
}

// queueEntry is an event in a [keyQueue]. It's either waiting, in progress or finished.
type queueEntry struct {
	// record is nil once the event is finished.
	record *sarama.ConsumerMessage

	key    string // the ordering key
	offset int64
	size   int // in bytes

	// decoded is the message for the first delivery, if the record was decoded in the background to
	// find its key.
	decoded *decodedRecord

	queue *keyQueue
	prev  *queueEntry
	next  *queueEntry

	// delivery is nil unless the event is in progress.
	delivery *deliveryAttempt

	// hasFailed is set once a delivery has failed. The event can then neither invite nor be
	// invited, or one that keeps failing would pull in the later events again on every attempt.
	hasFailed bool
}

func newQueueEntry(record *sarama.ConsumerMessage, key string) *queueEntry {
	return &queueEntry{
		record: record,
		key:    key,
		offset: record.Offset,
		size:   recordSize(record),
	}
}

func (e *queueEntry) isWaiting() bool {
	return e.delivery == nil && !e.isFinished()
}

func (e *queueEntry) isFinished() bool {
	return e.record == nil
}

// setFinished drops everything but the offset, since the scheduler keeps the entry until all
// earlier events have finished too.
func (e *queueEntry) setFinished() {
	*e = queueEntry{offset: e.offset}
}
