package outbox

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// This file decides which messages are in memory. A message is either kept from the scan, which has
// loaded it to compute its ordering key, or loaded again shortly before its turn.

const (
	// defaultSenders is how many ordering keys are published at once. A publisher that carries
	// concurrent calls on one connection gets multiplexedSenders instead, since only those let it form
	// large batches. Any other may need a connection for each call.
	defaultSenders     = 128
	multiplexedSenders = 1024

	// maxLoadedMessages limits the messages that all runs have together, and maxRunMessages those of one.
	maxLoadedMessages = 8192
	maxRunMessages    = 256

	// firstRunMessages is how many messages are loaded for an ordering key until its pace is known.
	// After that, it gets enough for readAheadTime, so that they don't expire first.
	firstRunMessages = 16
	readAheadTime    = outboxes.FreshFor / 4

	// A message over maxSmallSize counts as large. The two kinds have separate memory budgets, so that
	// a large message that hangs doesn't take memory away from small ones.
	maxSmallSize  = 64 << 10
	maxSmallBytes = 16 << 20
	maxLargeBytes = 32 << 20
)

func isLarge(e dialect.Entry) bool {
	return e.Size > maxSmallSize
}

// isOversized reports whether a message takes so long to load that its sender has to do that, rather
// than the main loop that serves all ordering keys.
func isOversized(e dialect.Entry) bool {
	return e.Size > dialect.MaxBatchBytes
}

// budget admits messages to memory.
type budget struct {
	load

	// isLargeWaiting is set once a run's first message has been turned down for being large. No other
	// large message may take its place, or smaller ones could overtake it forever.
	isLargeWaiting bool
}

// admitFirst admits the first message of a new run.
func (b *budget) admitFirst(e dialect.Entry) bool {
	fits := b.smallBytes+e.Size <= maxSmallBytes
	if isLarge(e) {
		// A message that exceeds the whole budget still has to go out eventually.
		fits = !b.isLargeWaiting && (b.largeBytes == 0 || b.largeBytes+e.Size <= maxLargeBytes)
		b.isLargeWaiting = !fits
	}

	if fits {
		b.runs++
		b.add(e, 1)
	}
	return fits
}

// admitAhead admits a message that waits behind another. Those get only half of the memory, which
// leaves room for other ordering keys to start.
func (b *budget) admitAhead(e dialect.Entry) bool {
	fits := b.smallBytes+e.Size <= maxSmallBytes/2
	if isLarge(e) {
		fits = !b.isLargeWaiting && b.largeBytes+e.Size <= maxLargeBytes/2
	}

	fits = fits && b.messages < maxLoadedMessages
	if fits {
		b.add(e, 1)
	}
	return fits
}

// queuedEntry is an entry along with its queue.
type queuedEntry struct {
	dialect.Entry

	queue *keyQueue
}

// planLoads returns the messages to load for the ready queues that can start, and for the runs that
// are getting low. It changes no state, so the plan can be dropped if the poll fails.
func (f *keyedForwarder) planLoads() (planned []queuedEntry, _ budget) {
	b := budget{load: f.senders.currentLoad()}

	for _, queue := range f.index.ready {
		if b.runs >= f.senders.limit {
			break
		}
		if len(queue.entries) > 0 && b.admitFirst(queue.entries[0]) {
			planned = append(planned, queuedEntry{Entry: queue.entries[0], queue: queue})
		}
	}

	share := maxLoadedMessages / max(b.runs, 1)
	planAhead := func(queue *keyQueue, from int) {
		to := min(len(queue.entries), queue.wantedMessages(), share)
		for i := from; i < to && b.admitAhead(queue.entries[i]); i++ {
			planned = append(planned, queuedEntry{Entry: queue.entries[i], queue: queue})
		}
	}

	starting := len(planned)
	for _, first := range planned[:starting] {
		planAhead(first.queue, 1)
	}

	// Runs have to end while other ordering keys are waiting for a sender.
	if starting < len(f.index.ready) && b.runs >= f.senders.limit {
		return planned, b
	}

	// Filling up all runs as soon as one is low saves a poll for each of the others.
	runs := slices.DeleteFunc(slices.Collect(maps.Keys(f.runs)), func(r *run) bool { return !r.takesMore() })
	if slices.ContainsFunc(runs, func(r *run) bool { return r.isLow(share) }) {
		for _, r := range runs {
			planAhead(r.queue, r.handed)
		}
	}
	return planned, b
}

// takesMore reports whether a run's queue has further messages that it could be given.
func (r *run) takesMore() bool {
	return !r.isAbandoned() && !r.hasRefused && r.handed < len(r.queue.entries)
}

// isLow reports whether a run has used up half of its messages, and takes more.
func (r *run) isLow(share int) bool {
	return r.takesMore() && r.handed <= min(r.queue.wantedMessages(), share)/2
}

// wantedMessages returns how many messages the queue's run should have in memory.
func (q *keyQueue) wantedMessages() int {
	// A message that has failed will probably fail again.
	if q.isRetrying() || q.rejections > 0 {
		return 1
	}
	return cmp.Or(int(q.pace), firstRunMessages)
}

// notePace records how long one of the queue's messages took to publish.
func (q *keyQueue) notePace(took time.Duration) {
	q.pace = int32(min(max(readAheadTime/max(took, 1), 1), maxRunMessages))
}

// handPlanned gives the runs the messages that a poll has loaded for them. The stamps rule out any
// newer message that reuses an offset.
func (f *keyedForwarder) handPlanned(ctx context.Context, planned []queuedEntry, loaded []dialect.Message, readAt time.Time) {
	byID := make(map[dialect.RowID]*dialect.Message, len(loaded))
	for i := range loaded {
		byID[loaded[i].RowID] = &loaded[i]
	}

	for _, e := range planned {
		m := loadedMessage{entry: e.Entry, expiresAt: readAt.Add(outboxes.FreshFor)}
		if stored := byID[e.RowID]; stored != nil {
			m.Message = *stored
		}
		f.hand(ctx, e.queue, m)
	}
	f.index.pruneReady()
}

// handScanned keeps the messages that the scan has just indexed if their turn is near, which saves
// loading them again. They may have to wait for a sender, but never overtake an ordering key that's
// already waiting for one.
func (f *keyedForwarder) handScanned(ctx context.Context, scanned []scannedMessage, readAt time.Time, b budget, isCrowded bool) {
	for _, m := range scanned {
		queue, r := m.queue, m.queue.run

		switch {
		case isCrowded || !queue.isNext(m.RowID) || r == nil && queue.isRetrying():
			continue
		case r == nil && (b.runs >= maxLoadedMessages || !b.admitFirst(m.Entry)):
			continue
		case r != nil && (r.handed >= maxRunMessages || !b.admitAhead(m.Entry)):
			continue
		}
		f.hand(ctx, queue, loadedMessage{Message: m.Message, entry: m.Entry, expiresAt: readAt.Add(outboxes.FreshFor)})
	}
	f.index.pruneReady()
}

// hand adds a message to its queue's run, which it starts if necessary. It drops a message unless the
// run has been given all those ahead of it. Canceling ctx interrupts the message while it's in flight.
func (f *keyedForwarder) hand(ctx context.Context, queue *keyQueue, m loadedMessage) {
	if !queue.isNext(m.entry.RowID) {
		return
	}

	if queue.run == nil {
		r := &run{queue: queue, goesAlone: queue.rejections >= maxSharedRejections}
		r.ctx, r.cancel = context.WithCancel(ctx)
		queue.run = r
		f.runs[r] = true
	}
	if f.senders.add(queue.run, m) {
		queue.run.handed++
	} else {
		queue.run.hasRefused = true
	}
}

// isNext reports whether id is the first message that the queue's run hasn't been given.
func (q *keyQueue) isNext(id dialect.RowID) bool {
	next := 0
	if q.run != nil {
		next = q.run.handed
	}
	return next < len(q.entries) && q.entries[next].RowID == id
}

// abandon cancels a run and frees its queue without waiting for the publisher, which may never
// return. The run keeps its sender until then.
func (f *keyedForwarder) abandon(r *run) {
	f.senders.close(r)
	r.cancel()
	if !r.isAbandoned() {
		r.queue.run = nil
	}
}

func (r *run) isAbandoned() bool {
	return r.queue.run != r
}
