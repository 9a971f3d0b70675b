package kafkamessage

import (
	"slices"
	"sync"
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

// partition decides which events may run at once, and which offset may be committed.
type partition struct {
	// n is how many events handlers get at once.
	n int
	// limit bounds the lines. It may exceed n, because failing events pause between attempts.
	limit int
	// start runs a handover in the background, which must call end. It returns false if the partition is lost.
	start func(h *handover) bool
	// lenders counts the events that have lent their slot, which raise the limit.
	lenders atomic.Int64
	// hasProgress reports whether an event has finished since the checkpoint was marked.
	hasProgress atomic.Bool

	// mu guards the other fields, the lines and the events.
	mu    sync.Mutex
	lines map[string]*line
	// started counts the events in progress, and early those beyond one for each line.
	started, early int
	// startedBytes is the size of the events in progress.
	startedBytes int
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

	line           *line
	earlier, later *event
	// handover is nil unless the event is in progress.
	handover *handover
	// hasFailed rules out invitations. Otherwise, an event that fails again and again would fetch the later ones each time.
	hasFailed bool
}

func newPartition(n int, saved *checkpoint, start func(h *handover) bool) *partition {
	// A limit of 1 keeps the order of the partition.
	limit := 1
	if n > 1 {
		limit = n + min(3*n, maxPausing)
	}
	return &partition{n: n, limit: limit, start: start, checkpoint: saved, lines: make(map[string]*line)}
}

// hasRoom reports whether to add another event.
func (p *partition) hasRoom() bool {
	_, delay := p.first()
	p.mu.Lock()
	defer p.mu.Unlock()
	fitsMemory := p.waitingBytes < maxWaiting && (p.startedBytes < maxStarted || len(p.lines) <= p.n)
	fitsCheckpoint := p.last < p.checkpoint.offset+maxSpan
	limit := p.limit + min(int(p.lenders.Load()), lendersPerSlot*p.n)
	return len(p.lines) < limit && fitsMemory && fitsCheckpoint && len(p.unfinished) < maxUnfinished && delay < maxDelay
}

// first returns the offset of the first unfinished event, and for how long the others have waited for it.
func (p *partition) first() (offset int64, delay time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.unfinished) == 0 {
		return 0, 0
	}
	return p.unfinished[0].offset, time.Since(p.since)
}

// skip passes over an event that an earlier session has finished, and reports whether it did.
func (p *partition) skip(offset int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.checkpoint.isFinished(offset) {
		return false
	}
	p.last = offset
	p.advance()
	return true
}

// isBusy reports whether an event is in progress.
func (p *partition) isBusy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.started > 0
}

// add puts an event at the end of its line.
func (p *partition) add(e *event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	e.offset, e.size = e.Offset, size(e.ConsumerMessage)
	if len(p.unfinished) == 0 {
		p.since = time.Now()
	}
	p.unfinished = append(p.unfinished, e)
	p.last = e.offset
	p.advance()
	l := p.lines[e.key]
	if l == nil {
		l = &line{}
		p.lines[e.key] = l
	} else {
		e.ConsumerMessage = detach(e.ConsumerMessage)
	}
	l.add(e)
	p.waitingBytes += e.size
	p.startIfDue(e)
}

// end ends a handover. Without an ack, the event waits for another.
func (p *partition) end(h *handover, isAcked bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	e, l := h.event, h.line
	e.handover, e.first = nil, nil
	p.started--
	p.startedBytes -= e.size
	if l.started--; l.started > 0 {
		p.early--
	}
	next := e
	if isAcked {
		next = e.later
		p.finish(e)
	} else {
		e.hasFailed = e.hasFailed || !h.isPostponed.Load()
		p.waitingBytes += e.size
	}
	p.startIfDue(next)
	p.startIfDue(l.delayed)
}

// startIfDue starts an event that waits, if it is the first of its line or is invited. The caller holds the lock, and may pass nil.
func (p *partition) startIfDue(e *event) {
	if e == nil || e.handover != nil || e.ConsumerMessage == nil {
		return
	}
	var token any
	if e.earlier != nil {
		host := e.earlier.handover
		if host == nil || host.invitation == nil || e.hasFailed {
			return
		}
		if p.early >= earlyPerSlot*p.n || p.startedBytes >= maxStarted {
			e.line.delayed = e
			return
		}
		token, host.invitation = host.invitation, nil
	}
	h := &handover{partition: p, line: e.line, event: e, token: token}
	if !p.start(h) {
		return
	}
	e.handover = h
	p.started++
	p.startedBytes += e.size
	p.waitingBytes -= e.size
	if e.line.started++; e.line.started > 1 {
		p.early++
	}
}

// finish keeps only the offset of an acked event. The caller holds the lock.
func (p *partition) finish(e *event) {
	if e.line.remove(e); e.line.length == 0 {
		delete(p.lines, e.key)
	}
	*e = event{offset: e.offset}
	p.hasProgress.Store(true)
	p.checkpoint.finish(e.offset)
	for len(p.unfinished) > 0 && p.unfinished[0].ConsumerMessage == nil {
		p.unfinished = p.unfinished[1:]
		p.since = time.Now()
	}
	p.advance()
}

// advance moves the checkpoint to the first event that is not finished. The caller holds the lock.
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

// detach copies an event that has to wait. Otherwise, it would keep its whole batch in memory.
func detach(message *sarama.ConsumerMessage) *sarama.ConsumerMessage {
	own := *message
	own.Key, own.Value, own.Headers = slices.Clone(own.Key), slices.Clone(own.Value), slices.Clone(own.Headers)
	for i, header := range own.Headers {
		own.Headers[i] = &sarama.RecordHeader{Key: slices.Clone(header.Key), Value: slices.Clone(header.Value)}
	}
	return &own
}

func size(e *sarama.ConsumerMessage) int {
	sum := len(e.Key) + len(e.Value)
	for _, header := range e.Headers {
		sum += len(header.Key) + len(header.Value)
	}
	return sum
}
