package outbox

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

const (
	// maxRuns is how many ordering keys can be published at once.
	maxRuns = 128

	// maxRunMessages and maxRunBytes limit the size of a run. A message over maxRunBytes counts as
	// large, and gets a run to itself.
	maxRunMessages = 16
	maxRunBytes    = dialect.MaxBatchBytes / maxRuns

	// maxLargeBytes is the memory budget shared by runs of large messages. It's separate so that a
	// large message that hangs doesn't take memory away from small ones.
	maxLargeBytes = 32 << 20

	// maxRunTime is the age at which a run stops after its current message. The remaining ones then
	// have to be read again, in case an operator has discarded any.
	maxRunTime = outboxes.FreshFor
)

// run is a goroutine that publishes the first few messages of one ordering key, in order. It never
// touches the index or the database. Instead, it records its progress in atomic fields, which the
// [keyedForwarder]'s main loop collects.
type run struct {
	queue   *keyQueue
	entries []dialect.Entry

	// messages has an element for each entry. It's the zero value if that message has been deleted
	// since it was indexed.
	messages []dialect.Message

	// largeBytes is the run's share of maxLargeBytes, which is zero if its messages are small.
	largeBytes int

	startedAt time.Time

	// cancel stops the run and cancels the context of its in-flight message.
	cancel context.CancelFunc

	// completed counts the messages that the run has published or skipped, and collected counts
	// those that the main loop has processed.
	completed atomic.Int32
	collected int32

	// err is the run's result. It must not be read until hasEnded is true.
	err      error
	hasEnded atomic.Bool
}

// setMessages gives each run its messages from those that a poll has loaded, and reports whether
// all of them were there. The stamps rule out any newer message that reuses an offset.
func setMessages(runs []*run, loaded []dialect.Message) bool {
	byID := make(map[dialect.RowID]dialect.Message, len(loaded))
	for _, stored := range loaded {
		byID[stored.RowID] = stored
	}

	isComplete := true
	for _, r := range runs {
		r.messages = make([]dialect.Message, len(r.entries))
		for i, e := range r.entries {
			r.messages[i] = byID[e.RowID]
			isComplete = isComplete && r.messages[i].Exists()
		}
	}
	return isComplete
}

// abandon cancels the run and frees its queue without waiting for the publisher, which may never
// return. The run counts toward maxRuns until it ends.
func (r *run) abandon() {
	r.cancel()
	r.queue.run = nil
}

func (r *run) isAbandoned() bool {
	return r.queue.run != r
}

func (r *run) isOverdue() bool {
	return time.Since(r.startedAt) >= dialect.LeaseDuration
}

// isStuck reports whether the run's ordering key is blocked by a message that has failed or is
// hanging.
func (r *run) isStuck() bool {
	return !r.isAbandoned() && (r.queue.isRetrying() || r.isOverdue())
}

// planRuns returns a run for each ready queue that fits within the concurrency and memory limits.
// It changes no state, so the runs can be dropped if the poll fails.
func (f *keyedForwarder) planRuns() []*run {
	totalLargeBytes := 0
	for _, r := range f.runs {
		totalLargeBytes += r.largeBytes
	}

	var planned []*run
	for _, queue := range f.index.ready {
		if len(f.runs)+len(planned) == maxRuns {
			break
		}

		largeBytes := 0
		if queue.startsWithLargeMessage() {
			// Count the message even if it has to wait, or smaller ones could overtake it forever.
			largeBytes = queue.entries[0].Size
			totalLargeBytes += largeBytes

			// A message that exceeds the whole budget still has to go out eventually.
			isOnlyLargeMessage := totalLargeBytes == largeBytes
			if totalLargeBytes > maxLargeBytes && !isOnlyLargeMessage {
				continue
			}
		}

		// The run needs its own copy, because a scan can remove entries from the queue.
		entries := slices.Clone(dialect.EntriesWithin(queue.entries, maxRunMessages, maxRunBytes))
		planned = append(planned, &run{queue: queue, entries: entries, largeBytes: largeBytes})
	}
	return planned
}

// startRuns starts a goroutine for each run. Canceling ctx stops the runs after their current
// message, while canceling graceCtx interrupts that message too.
func (f *keyedForwarder) startRuns(ctx, graceCtx context.Context, runs []*run) {
	for _, r := range runs {
		msgCtx, cancel := context.WithCancel(graceCtx)
		r.cancel = cancel
		r.startedAt = time.Now()
		r.queue.run = r

		go func() {
			defer cancel()

			r.err = f.publishRun(ctx, msgCtx, r)
			r.hasEnded.Store(true)
			notify(f.runEnded)
		}()
	}

	f.runs = append(f.runs, runs...)
	f.index.removeRunningFromReady()
}

// publishRun publishes a run's messages until one fails, time runs out, or either context is
// canceled.
func (f *keyedForwarder) publishRun(ctx, msgCtx context.Context, r *run) error {
	for i, stored := range r.messages {
		isOutOfTime := i > 0 && time.Since(r.startedAt) >= maxRunTime
		if ctx.Err() != nil || msgCtx.Err() != nil || isOutOfTime {
			break
		}

		if stored.Exists() {
			if err := f.publishMessage(msgCtx, stored); err != nil {
				return messageError{offset: stored.Offset, err: err}
			}
			f.hasPublished.Store(true)
		}
		r.completed.Add(1)
	}

	return nil //nolint:nilerr // A run that was stopped hasn't failed.
}

func (f *keyedForwarder) publishMessage(ctx context.Context, stored dialect.Message) error {
	topic, msg, err := decodeMessage(stored)
	if err != nil {
		return err
	}

	// The extra goroutine protects the run from a publisher that panics or calls runtime.Goexit.
	if err := <-f.publishAsync(ctx, topic, msg); err != nil {
		return wrapPublishError(topic, msg, err)
	}
	return nil
}
