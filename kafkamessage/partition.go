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

	// earlyPerSlot bounds the invited events, for each one that handlers get at once. Three batches are under way at a time.
	earlyPerSlot = 4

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
	// inProgress has the keys of the events in progress.
	inProgress map[string]*lane
	// early counts the events in progress beyond one for each key.
	early int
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

// lane has the unfinished events of one key.
type lane struct {
	started int
	waiting []*event
	last    *place
}

type event struct {
	// The message is nil once the event is finished.
	*sarama.ConsumerMessage
	key    string
	offset int64
	size   int
	place  *place
	// first serves the first attempt if the event is already decoded.
	first *decoded
}

func newPartition(n int, saved *checkpoint) *partition {
	// A limit of 1 keeps the order of the partition.
	limit := 1
	if n > 1 {
		limit = n + min(3*n, maxPausing)
	}
	return &partition{n: n, limit: limit, checkpoint: saved, inProgress: make(map[string]*lane)}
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

// add returns the event if it may start now. Otherwise, next returns it later.
func (p *partition) add(e *event) *event {
	e.offset, e.size = e.Offset, size(e)
	if len(p.unfinished) == 0 {
		p.since = time.Now()
	}
	p.unfinished = append(p.unfinished, e)
	p.last = e.offset
	p.advance()
	l := p.inProgress[e.key]
	if l == nil {
		e.place = newPlace(nil)
		p.inProgress[e.key] = &lane{started: 1, last: e.place}
		p.startedBytes += e.size
		return e
	}
	e.ConsumerMessage, e.place = detach(e.ConsumerMessage), newPlace(l.last)
	p.waitingBytes += e.size
	l.waiting, l.last = append(l.waiting, e), e.place
	return p.next(e.key)
}

// next returns the first event that waits with the key, if it may start now.
func (p *partition) next(key string) *event {
	l := p.inProgress[key]
	if l == nil || len(l.waiting) == 0 {
		return nil
	}
	e := l.waiting[0]
	if l.started > 0 {
		if isInvited := len(e.place.earlier.invitation) > 0; !isInvited || p.early >= earlyPerSlot*p.n || p.startedBytes >= maxStarted {
			return nil
		}
		p.early++
	}
	l.started, l.waiting = l.started+1, l.waiting[1:]
	p.waitingBytes -= e.size
	p.startedBytes += e.size
	return e
}

// end returns the next event with the same key, if it may start now.
func (p *partition) end(e *event, succeeded bool) (next *event) {
	p.startedBytes -= e.size
	l := p.inProgress[e.key]
	if l.started--; l.started > 0 {
		p.early--
	} else if len(l.waiting) == 0 {
		delete(p.inProgress, e.key)
	}
	next = p.next(e.key)
	if !succeeded {
		return next
	}
	e.ConsumerMessage, e.first, e.place = nil, nil, nil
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
	for _, l := range p.inProgress {
		l.waiting = nil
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
