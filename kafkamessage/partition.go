package kafkamessage

import (
	"bytes"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
)

// These bound the memory of a partition behind an event that fails, and what Kafka redelivers after a crash.
const (
	// maxWaiting is the size of events that wait for one with the same key, in bytes.
	maxWaiting = 4 << 20

	// maxStarted is the size of events in progress, in bytes. It applies once they are more than handlers get at once.
	maxStarted = 4 << 20

	// maxPausing is how many events may be in progress beyond those that handlers get at once. Each costs a goroutine, even if it only
	// waits for a slot.
	maxPausing = 96

	// maxUnfinished counts events from the first one that is not finished.
	maxUnfinished = 10_000

	// maxDelay is how long later events go on behind an unfinished one. They may be redelivered, and must then find their
	// claims, which expire.
	maxDelay = time.Hour
)

// partition decides which events may run at once, and which offset may be committed. It is not safe for concurrent use.
type partition struct {
	// n is how many events handlers get at once.
	n int
	// startedBytes is the size of the events in progress.
	startedBytes int
	// limit bounds the events in progress. It may exceed n, because failing events pause between attempts.
	limit int
	// lenders counts the events that have lent their slot, which raise the limit. Any goroutine may change it.
	lenders atomic.Int64
	// inProgress maps the key of each event in progress to the events that wait for it.
	inProgress map[string][]*event
	// waitingBytes is the size of the events that wait for their key.
	waitingBytes int
	// unfinished has all events from the first unfinished one on, in order. Their offsets may have gaps.
	unfinished []*event
	// since is when the first unfinished event became the first.
	since time.Time
	// last is the offset that was added last.
	last       int64
	checkpoint *checkpoint
}

type event struct {
	// The message is nil once the event is finished.
	*sarama.ConsumerMessage
	key    string
	offset int64
	size   int
	// first serves the first attempt if the event is already decoded.
	first *decoded
}

func newPartition(n int, saved *checkpoint) *partition {
	// A limit of 1 keeps the order of the partition.
	limit := 1
	if n > 1 {
		limit = n + min(3*n, maxPausing)
	}
	return &partition{n: n, limit: limit, checkpoint: saved, inProgress: make(map[string][]*event)}
}

// hasRoom reports whether to add another event.
func (p *partition) hasRoom() bool {
	_, delay := p.first()
	fitsMemory := p.waitingBytes < maxWaiting && (p.startedBytes < maxStarted || len(p.inProgress) <= p.n)
	fitsCheckpoint := p.last < p.checkpoint.offset+maxSpan
	limit := p.limit + min(int(p.lenders.Load()), lendersPerSlot*p.n)
	return len(p.inProgress) < limit && fitsMemory && fitsCheckpoint && len(p.unfinished) < maxUnfinished && delay < maxDelay
}

// first returns the offset of the first unfinished event, and for how long the others have waited for it.
func (p *partition) first() (offset int64, delay time.Duration) {
	if len(p.unfinished) == 0 {
		return 0, 0
	}
	return p.unfinished[0].offset, time.Since(p.since)
}

// skip passes over an event that an earlier session has finished, and reports whether it did.
func (p *partition) skip(offset int64) bool {
	if !p.checkpoint.isFinished(offset) {
		return false
	}
	p.last = offset
	p.advance()
	return true
}

// add returns the event if it may start now. Otherwise, end returns it later.
func (p *partition) add(e *event) *event {
	e.offset, e.size = e.Offset, size(e)
	if len(p.unfinished) == 0 {
		p.since = time.Now()
	}
	p.unfinished = append(p.unfinished, e)
	p.last = e.offset
	p.advance()
	queue, isBusy := p.inProgress[e.key]
	if !isBusy {
		p.inProgress[e.key] = nil
		p.startedBytes += e.size
		return e
	}
	e.ConsumerMessage = detach(e.ConsumerMessage)
	p.waitingBytes += e.size
	p.inProgress[e.key] = append(queue, e)
	return nil
}

// end returns the next event with the same key, which may start now.
func (p *partition) end(e *event, succeeded bool) (next *event) {
	p.startedBytes -= e.size
	queue := p.inProgress[e.key]
	if len(queue) == 0 {
		delete(p.inProgress, e.key)
	} else {
		next, p.inProgress[e.key] = queue[0], queue[1:]
		p.waitingBytes -= next.size
		p.startedBytes += next.size
	}
	if !succeeded {
		return next
	}
	e.ConsumerMessage, e.first = nil, nil
	p.checkpoint.finish(e.offset)
	for len(p.unfinished) > 0 && p.unfinished[0].ConsumerMessage == nil {
		p.unfinished = p.unfinished[1:]
		p.since = time.Now()
	}
	p.advance()
	return next
}

// advance moves the checkpoint to the first event that is not finished.
func (p *partition) advance() {
	if len(p.unfinished) == 0 {
		p.checkpoint.advance(p.last + 1)
		return
	}
	p.checkpoint.advance(p.unfinished[0].offset)
	// The last event may have finished while it was beyond the checkpoint's span.
	if last := p.unfinished[len(p.unfinished)-1]; last.ConsumerMessage == nil {
		p.checkpoint.finish(last.offset)
	}
}

// stop forgets the events that have not started.
func (p *partition) stop() {
	for key := range p.inProgress {
		p.inProgress[key] = nil
	}
}

// detach copies an event that has to wait. Otherwise, it would keep its whole batch in memory.
func detach(message *sarama.ConsumerMessage) *sarama.ConsumerMessage {
	own := *message
	own.Key, own.Value, own.Headers = bytes.Clone(own.Key), bytes.Clone(own.Value), make([]*sarama.RecordHeader, len(message.Headers))
	for i, header := range message.Headers {
		own.Headers[i] = &sarama.RecordHeader{Key: bytes.Clone(header.Key), Value: bytes.Clone(header.Value)}
	}
	return &own
}

func size(e *event) int {
	sum := len(e.Key) + len(e.Value)
	for _, header := range e.Headers {
		sum += len(header.Key) + len(header.Value)
	}
	return sum
}
