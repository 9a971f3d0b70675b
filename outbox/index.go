package outbox

import (
	"context"
	"slices"
	"time"
)

const (
	// maxIndexBytes has room for 2 million messages of a few keys, or for 400,000 with a key each.
	maxIndexBytes = 64 << 20
	entryBytes    = 32
	queueBytes    = 136

	// A step of a pass lists up to maxPages pages of pageSize messages, so that publishing never waits long for it.
	pageSize = 1000
	maxPages = 20
	// maxRest bounds the pause between two passes.
	maxRest = time.Second
)

// index sorts the messages of the table by key. It holds no envelopes, so it reaches far beyond the backlog of a refused key.
//
// Transactions commit in any order, so each pass over the table begins at the first message. It ends at the message that was
// last when it began. A later one might have to follow a message that was not yet committed when the pass came by.
type index struct {
	// queues is keyed by hash. A collision only puts two keys in a common order.
	queues map[uint64]*queue
	// ready has the queues that wait for a run, and delayed has refused ones, which wait for their retryAt.
	ready, delayed []*queue
	// known has the messages of all queues, and seen has those that this pass has met.
	known, seen offsets
	pass        pass
}

// queue has the messages of a key.
type queue struct {
	key     uint64
	entries []entry
	run     *run
	backoff time.Duration
	retryAt time.Time
}

// entry is a message without its envelope.
type entry struct {
	rowID
	size int
}

// pass has yet to list the offsets above after, up to last. Before its first step, both are zero.
type pass struct {
	after, last int64
	begins      time.Time
	hasFound    bool
	// isFull keeps the pass from adding messages after it has left one out.
	isFull bool
}

// step is a part of a pass. It counts only after its transaction has committed.
type step struct {
	pass
	met   []int64
	found []stored
}

// wantsStep reports whether more keys are needed to keep the broker busy, and the next pass is due.
func (x *index) wantsStep() bool { return x.wantsKeys() && !time.Now().Before(x.pass.begins) }

func (x *index) wantsKeys() bool { return len(x.ready) < 2*maxRuns || x.ready[0].isLarge() }

// read goes on with the pass until it finds new messages.
func (x *index) read(ctx context.Context, d dialect, on querier) (_ *step, err error) {
	s := &step{pass: x.pass}
	if s.last == 0 {
		s.begins = time.Now()
		if s.last, err = d.last(ctx, on); err != nil {
			return nil, err
		}
	}
	s.isFull = s.isFull || x.known.count*entryBytes+len(x.queues)*queueBytes >= maxIndexBytes
	var unknown []entry
	for pages := 0; pages < maxPages && s.after < s.last && len(unknown) == 0; pages++ {
		page, err := d.list(ctx, on, s.after, s.last, pageSize)
		if err != nil {
			return nil, err
		}
		s.after = s.last
		if len(page) == pageSize {
			s.after = page[pageSize-1].offset
		}
		for _, e := range page {
			if x.known.has(e.offset) {
				s.met = append(s.met, e.offset)
			} else if !s.isFull {
				unknown = append(unknown, e)
			}
		}
	}
	if len(unknown) == 0 {
		return s, nil
	}
	next := fit(unknown, pageSize, maxBytes)
	if len(next) < len(unknown) {
		s.after = next[len(next)-1]
	}
	s.hasFound = true
	s.found, err = d.load(ctx, on, next)
	return s, err
}

// fit returns the offsets of the first entries that stay within the limits, or of one that is larger.
func fit(entries []entry, messages, bytes int) (fitting []int64) {
	for i, e := range entries {
		if bytes -= e.size; i == messages || bytes < 0 && i > 0 {
			break
		}
		fitting = append(fitting, e.offset)
	}
	return fitting
}

// add appends the new messages of a step to their queues.
func (x *index) add(s *step, keyOf func(stored) uint64) {
	for _, offset := range s.met {
		x.seen.add(offset)
	}
	for _, m := range s.found {
		key := keyOf(m)
		q := x.queues[key]
		if q == nil {
			q = &queue{key: key}
			x.queues[key], x.ready = q, append(x.ready, q)
		}
		q.entries = append(q.entries, entry{m.rowID, len(m.envelope)})
		x.known.add(m.offset)
		x.seen.add(m.offset)
	}
	if x.pass = s.pass; s.after >= s.last {
		x.endPass()
	}
}

// endPass forgets the messages that another instance has published, or that a person has deleted.
func (x *index) endPass() {
	if x.seen.count != x.known.count {
		for _, q := range x.queues {
			if q.run != nil && len(q.entries) > 0 && !x.seen.has(q.entries[0].offset) {
				// The call may never return, and the key need not wait for it.
				q.run.withdraw()
				q.run, x.ready = nil, append(x.ready, q)
			}
			q.entries = slices.DeleteFunc(q.entries, func(e entry) bool { return !x.seen.has(e.offset) })
		}
	}
	var rest time.Duration
	if !x.pass.hasFound {
		rest = min(max(pollInterval, time.Since(x.pass.begins)), maxRest)
	}
	x.known, x.seen, x.pass = x.seen, offsets{}, pass{begins: time.Now().Add(rest)}
}

// hurry lets the next pass begin now, unless the rest is longer because the last pass was costly.
func (x *index) hurry() {
	if x.pass.last == 0 && time.Until(x.pass.begins) <= pollInterval {
		x.pass.begins = time.Time{}
	}
}

// remove forgets a message if it is the first one of its queue.
func (x *index) remove(q *queue, offset int64) {
	if len(q.entries) > 0 && q.entries[0].offset == offset {
		q.entries = q.entries[1:]
		x.known.remove(offset)
		x.seen.remove(offset)
	}
}

// offsets is a set that takes about a bit for each member if they are close together.
type offsets struct {
	words map[int64]uint64
	count int
}

func (o *offsets) has(offset int64) bool { return o.words[offset/64]&(1<<(offset%64)) != 0 }

func (o *offsets) add(offset int64) {
	if o.words == nil {
		o.words = map[int64]uint64{}
	}
	if !o.has(offset) {
		o.words[offset/64] |= 1 << (offset % 64)
		o.count++
	}
}

func (o *offsets) remove(offset int64) {
	if o.has(offset) {
		o.count--
		if o.words[offset/64] &^= 1 << (offset % 64); o.words[offset/64] == 0 {
			delete(o.words, offset/64)
		}
	}
}
