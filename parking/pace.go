package parking

import (
	"context"
	"sync"
	"time"
)

// pace follows the results of a subscription's retries, and says how fast retries and parking may go. It is safe for concurrent use.
type pace struct {
	// passes lets one waiting message go on.
	passes chan struct{}

	mu sync.Mutex
	// surplus counts the recent successes, minus the failures.
	surplus     int
	successes   int
	lastSuccess time.Time
}

func newPace() *pace { return &pace{passes: make(chan struct{})} }

func (p *pace) note(isSuccess, wasPoolFull bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !isSuccess {
		p.surplus = max(p.surplus-1, 0)
		return
	}
	// A further worker would only wait, and keep its event from other instances.
	if !wasPoolFull {
		p.surplus++
	}
	p.successes, p.lastSuccess = p.successes+1, time.Now()
	if p.successes%successesPerPass == 0 {
		offer(p.passes, struct{}{})
	}
}

// reset forgets the successes when nothing is left to retry.
func (p *pace) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.surplus = 0
}

// workers returns how many retries may run. They begin with a quarter of the capacity or the pool. Each success adds one, and each
// failure takes one away. So a backlog gets the whole capacity, but events that keep failing slowly leave most of it to the broker.
func (p *pace) workers(capacity, poolSize int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	least, most := max(min(capacity, poolSize)/4, minWorkers), max(capacity, minWorkers)
	p.surplus = min(p.surplus, most-least)
	return least + p.surplus
}

// yield delays a message that would be parked behind others, while retries succeed in quick succession. It reports whether it waited.
//
// Parking and retrying an event costs several times as much as a quick handler. If all new events were parked, the table would never
// empty. So they wait in the broker, and one of them is parked after each [successesPerPass] successful retries.
func (p *pace) yield(ctx context.Context) (hasWaited bool) {
	for began := time.Now(); p.isCatchingUp() && time.Since(began) < maxYield; hasWaited = true {
		select {
		case <-p.passes:
			return true
		case <-ctx.Done():
			return true
		case <-time.After(quickSuccession):
		}
	}
	return hasWaited
}

func (p *pace) isCatchingUp() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.lastSuccess) < quickSuccession
}
