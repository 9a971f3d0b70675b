package outbox

import (
	"context"
	"math"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

const (
	// targetHoldUp is how long a batch of due messages should keep the forwarder busy.
	targetHoldUp = 250 * time.Millisecond

	// A burst starts with a batch of minDueBatch messages, since the broker's speed isn't known yet.
	// Each batch is at most maxDueGrowth times as large as the one before.
	minDueBatch  = 10
	maxDueBatch  = 1000
	maxDueGrowth = 8

	// minProgressInterval is the shortest time between two checks on a batch's progress.
	minProgressInterval = 15 * time.Millisecond

	// A batch has stalled if none of its messages has left the outbox for this long. A keyed
	// forwarder deletes messages as it goes, while a sequential one does so when its lease ends.
	keyedStallTime      = time.Second
	sequentialStallTime = leaseDuration
)

// burstPacer keeps a burst of due messages from crowding out immediate ones, which have to wait for
// whatever is already in the outbox. It allows one batch there at a time, and fits the size of the
// batches to the broker's speed. It watches the table rather than the forwarder, because another
// instance may be doing the forwarding.
type burstPacer struct {
	outbox *Outbox

	// batchSize is how many messages to move next.
	batchSize int

	// fastest is the shortest time that any batch in this burst has spent in the outbox.
	fastest time.Duration
}

func newBurstPacer(o *Outbox) *burstPacer {
	return &burstPacer{outbox: o, batchSize: minDueBatch, fastest: math.MaxInt64}
}

// waitForRoom waits until the next batch may follow moved, and chooses its size. It returns false
// if the outbox is blocked.
func (p *burstPacer) waitForRoom(ctx context.Context, moved moveResult) (bool, error) {
	hasKeys := p.outbox.orderingKey != nil
	stallTime := sequentialStallTime
	if hasKeys {
		stallTime = keyedStallTime
	}

	startedAt := time.Now()
	isForwarded, err := p.waitUntilForwarded(ctx, moved, stallTime)

	switch {
	case err != nil:
		return false, err
	case isForwarded:
		p.resize(moved.count, time.Since(startedAt))
		return true, nil
	case hasKeys:
		// Rejected messages must not block other ordering keys. A larger batch makes up for the
		// time that they have cost.
		p.batchSize = min(maxDueGrowth*moved.count, maxDueBatch)
		return true, nil
	default:
		return false, nil
	}
}

// waitUntilForwarded returns true once a batch has left the outbox, or false if it stalls.
func (p *burstPacer) waitUntilForwarded(ctx context.Context, moved moveResult, stallTime time.Duration) (bool, error) {
	startedAt := time.Now()
	progressedAt := startedAt
	previous := moved.count

	for time.Since(progressedAt) < stallTime {
		// The checks become less frequent as the wait gets longer.
		interval := max(time.Since(startedAt)/4, minProgressInterval)
		if !wait.Sleep(ctx, min(interval, dueCheckInterval)) {
			return false, ctx.Err()
		}

		remaining, err := p.countRemaining(ctx, moved)
		if err != nil {
			return false, err
		}
		if remaining == 0 {
			return true, nil
		}

		if remaining < previous {
			previous = remaining
			progressedAt = time.Now()
		}
	}

	return false, nil
}

// countRemaining returns how many of a batch's messages are still in the outbox.
func (p *burstPacer) countRemaining(ctx context.Context, moved moveResult) (int, error) {
	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	after := moved.offsets.first.Int64 - 1
	entries, err := queryInTx(ctx, p.outbox, func(ctx context.Context, q querier) ([]entry, error) {
		return p.outbox.dialect.list(ctx, q, after, moved.offsets.last.Int64, moved.count)
	})
	return len(entries), err
}

// resize chooses the next batch's size, given how long it took to forward count messages.
func (p *burstPacer) resize(count int, elapsed time.Duration) {
	p.fastest = min(p.fastest, elapsed)
	growth := float64(targetHoldUp) / float64(elapsed)

	// With a distant database or a backlog, even the smallest batch can miss the target, and due
	// messages would fall further and further behind. So a batch may also grow, more cautiously,
	// until it takes targetHoldUp longer than the fastest one.
	extraTime := max(elapsed-p.fastest, targetHoldUp/2)
	cautiousGrowth := float64(targetHoldUp) / float64(extraTime)

	growth = min(max(growth, cautiousGrowth), maxDueGrowth)
	size := int(growth * float64(count))
	p.batchSize = min(max(size, minDueBatch), maxDueBatch)
}
