package outbox

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

const (
	// targetHoldUp is how long a batch of due messages should keep the forwarder busy.
	targetHoldUp = 250 * time.Millisecond

	// A burst starts with a batch of minDueBatch messages, since the broker's speed isn't known yet.
	// Each batch is at most maxDueGrowth times as large as the one before.
	minDueBatch  = 10
	maxDueBatch  = 1000
	maxDueGrowth = 8

	// stalledDueBatch is the size of a batch that follows a stalled one. It's a compromise between
	// getting past many rejected messages and not flooding the outbox during a broker outage.
	stalledDueBatch = 100

	// minProgressInterval is the shortest time between two checks on a batch's progress.
	minProgressInterval = 15 * time.Millisecond

	// A batch has stalled if no message has left the outbox for this long. A keyed
	// forwarder deletes messages as it goes, while a sequential one does so when its lease ends.
	keyedStallTime      = time.Second
	sequentialStallTime = dialect.LeaseDuration
)

// burstPacer keeps a burst of due messages from crowding out immediate ones, which have to wait for
// whatever is already in the outbox. While the broker is healthy, it allows one batch there at a
// time, and fits the size of the batches to the broker's speed. It watches the table rather than the
// forwarder, because another instance may be doing the forwarding.
type burstPacer struct {
	outbox *Outbox

	// batchSize is how many messages to move next.
	batchSize int

	// fastest is the shortest time that any batch in this burst has spent in the outbox.
	fastest time.Duration

	// hasStalled is set if the previous batch is still in the outbox, and may hold up this one.
	hasStalled bool
}

func newBurstPacer(o *Outbox) *burstPacer {
	return &burstPacer{outbox: o, batchSize: minDueBatch, fastest: math.MaxInt64}
}

// waitForRoom waits until the next batch may follow moved, and chooses its size. It returns false
// if an outbox without ordering keys has stalled, since no further message could get through.
func (p *burstPacer) waitForRoom(ctx context.Context, moved moveResult) (bool, error) {
	hasKeys := p.outbox.orderingKey != nil
	stallTime := sequentialStallTime
	if hasKeys {
		stallTime = keyedStallTime
	}

	startedAt := time.Now()
	remaining, err := p.waitUntilForwarded(ctx, moved, stallTime)
	if err != nil {
		return false, err
	}

	hasRecovered := p.hasStalled && remaining == 0
	p.hasStalled = remaining > 0

	switch {
	case hasRecovered:
		// This batch may have waited behind others, so its time says nothing about the broker.
		p.batchSize = minDueBatch
		return true, nil
	case !p.hasStalled:
		p.resize(moved.count, time.Since(startedAt))
		return true, nil
	case hasKeys:
		// Rejected messages must not block other ordering keys. If most of the batch went out, a
		// larger one makes up for the time that the rest have cost.
		forwarded := moved.count - remaining
		p.batchSize = min(max(2*forwarded, stalledDueBatch), maxDueBatch)
		return true, nil
	default:
		return false, nil
	}
}

// waitUntilForwarded waits until a batch has left the outbox or has stalled, and returns how many of
// its messages remain.
func (p *burstPacer) waitUntilForwarded(ctx context.Context, moved moveResult, stallTime time.Duration) (int, error) {
	startedAt := time.Now()
	progressedAt := startedAt
	var previous batchProgress

	for time.Since(progressedAt) < stallTime {
		// The checks become less frequent as the wait gets longer.
		interval := max(time.Since(startedAt)/4, minProgressInterval)
		if !wait.Sleep(ctx, min(interval, dialect.DueCheckInterval)) {
			return 0, ctx.Err()
		}

		current, err := p.readProgress(ctx, moved)
		if err != nil || current.remaining == 0 {
			return 0, err
		}

		if current.remaining != previous.remaining || !slices.Equal(current.ahead, previous.ahead) {
			previous = current
			progressedAt = time.Now()
		}
	}

	return previous.remaining, nil
}

// batchProgress is the part of the outbox that changes while a batch is on its way out.
type batchProgress struct {
	// remaining is the number of the batch's own messages.
	remaining int

	// ahead lists the first messages in front of the batch, so that waiting behind a backlog
	// doesn't count as a stall. With ordering keys, it's only read once a batch has stalled, because
	// progress on other keys says little about this batch.
	ahead []dialect.Entry
}

func (p *burstPacer) readProgress(ctx context.Context, moved moveResult) (batchProgress, error) {
	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	beforeBatch := moved.offsets.First.Int64 - 1
	return queryInTx(ctx, p.outbox, func(ctx context.Context, q dialect.Querier) (batchProgress, error) {
		own, err := p.outbox.dialect.List(ctx, q, beforeBatch, moved.offsets.Last.Int64, moved.count)
		if err != nil || len(own) == 0 {
			return batchProgress{}, err
		}

		progress := batchProgress{remaining: len(own)}
		if p.hasStalled || p.outbox.orderingKey == nil {
			progress.ahead, err = p.outbox.dialect.List(ctx, q, 0, beforeBatch, pageSize)
		}
		return progress, err
	})
}

// resize chooses the next batch's size, given how long it took to forward count messages.
func (p *burstPacer) resize(count int, elapsed time.Duration) {
	// If a larger batch is slow and yet beats the first by far, something must have held up the
	// first. Measure a small one again, or slow batches would become the standard.
	needsNewBaseline := count > minDueBatch && elapsed > targetHoldUp && elapsed < p.fastest-targetHoldUp
	p.fastest = min(p.fastest, elapsed)
	if needsNewBaseline {
		p.batchSize = minDueBatch
		return
	}

	growth := float64(targetHoldUp) / float64(elapsed)

	// With a distant database or a backlog, even the smallest batch can miss the target, and due
	// messages would fall further and further behind. So a batch may also grow, by doubling at most,
	// until it takes noticeably longer than the fastest one.
	allowance := max(targetHoldUp, p.fastest/2)
	extraTime := max(elapsed-p.fastest, allowance/2)
	cautiousGrowth := float64(allowance) / float64(extraTime)

	growth = min(max(growth, cautiousGrowth), maxDueGrowth)
	size := int(growth * float64(count))
	p.batchSize = min(max(size, minDueBatch), maxDueBatch)
}
