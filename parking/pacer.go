package parking

import (
	"context"
	"sync"
	"time"
)

const (
	// minWorkers keeps one event whose call or publisher hangs from blocking all other retries.
	minWorkers = 2

	// baseWorkersDivisor starts retries off with a quarter of the available concurrency.
	baseWorkersDivisor = 4

	// successesPerAdmission is how many retries must succeed for each new event that's parked while
	// the retries catch up. The table then shrinks at three quarters of the retry rate, however
	// heavy the traffic is.
	successesPerAdmission = 4

	// catchUpWindow is the longest gap between two successes that still counts as catching up. For
	// slower handlers, the overhead of parking doesn't matter.
	catchUpWindow = 100 * time.Millisecond

	// maxCatchUpWait is the longest that a new event is delayed. It's far below brokers' ack
	// deadlines.
	maxCatchUpWait = time.Second
)

// pacer balances a subscription's retries against its new events, based on how recent retries have
// gone. While retries succeed, it allows more of them at once and slows down the parking of new
// events. It's safe for concurrent use.
type pacer struct {
	// Each send on admissions releases one message from waitForCatchUp.
	admissions chan struct{}

	// mu guards the fields below.
	mu sync.Mutex

	// extraWorkers is how far successes have raised the worker limit above its starting value. It's
	// never negative, and workerLimit caps it.
	extraWorkers int

	successes   int
	lastSuccess time.Time
}

func newPacer() *pacer {
	return &pacer{admissions: make(chan struct{})}
}

// workerLimit returns how many retries may run at once.
//
// The limit starts at a fraction of the subscriber's concurrency or the pool's size, whichever is
// smaller. Each success raises it by one and each failure lowers it again. A backlog can therefore
// use the subscriber's full concurrency, while events that keep failing slowly leave most of it to
// the broker's messages.
func (p *pacer) workerLimit(concurrency, poolSize int) int {
	p.mu.Lock()
	defer p.mu.Unlock()

	base := max(min(concurrency, poolSize)/baseWorkersDivisor, minWorkers)
	ceiling := max(concurrency, minWorkers)

	// Store the capped value, so that failures lower the limit even after a long run of successes.
	p.extraWorkers = min(p.extraWorkers, ceiling-base)
	return base + p.extraWorkers
}

// waitForCatchUp delays a message that's about to be parked behind other events, as long as retries
// are succeeding in quick succession. It reports whether it waited.
//
// Parking and retrying an event costs several times as much as running a fast handler, so the table
// would never empty if every new event were parked. The delay makes new events queue up in the
// broker instead, and lets one through for every [successesPerAdmission] successful retries.
func (p *pacer) waitForCatchUp(ctx context.Context) bool {
	start := time.Now()
	hasWaited := false

	for p.isCatchingUp() && time.Since(start) < maxCatchUpWait {
		select {
		case <-p.admissions:
			return true
		case <-ctx.Done():
			return true
		case <-time.After(catchUpWindow):
			hasWaited = true
		}
	}

	return hasWaited
}

// recordSuccess counts a successful retry. wasPoolFull is true if the retry had to wait for a
// connection.
func (p *pacer) recordSuccess(wasPoolFull bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	// With a full pool, another worker would only wait, while its lease kept other instances from
	// retrying its event.
	if !wasPoolFull {
		p.extraWorkers++
	}

	p.successes++
	p.lastSuccess = time.Now()
	if p.successes%successesPerAdmission == 0 {
		trySend(p.admissions, struct{}{})
	}
}

// recordFailure counts a retry that didn't succeed.
func (p *pacer) recordFailure() {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.extraWorkers > 0 {
		p.extraWorkers--
	}
}

// reset returns the worker limit to its starting value. It's called when nothing is left to retry.
func (p *pacer) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.extraWorkers = 0
}

func (p *pacer) isCatchingUp() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return time.Since(p.lastSuccess) < catchUpWindow
}
