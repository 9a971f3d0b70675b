package batch

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// commit tells other rounds how a round's COMMIT is going.
//
// The next batch may claim its events while that COMMIT waits for the disk. If the two share an
// ordering key, the later round depends on the commit, and doesn't call the handler until the
// commit has succeeded. This overlap needs Read Committed, and lets the number of events in flight
// reach about three times the subscriber's concurrency limit.
type commit struct {
	// acceptsDependents allows other rounds to depend on the commit. It's set just before COMMIT,
	// and cleared by a round that sees the commit fail or take too long.
	acceptsDependents atomic.Bool

	// hasSucceeded may only be read once ended is closed.
	hasSucceeded bool
	ended        chan struct{}
}

// succeedsWithin waits for the commit, and returns false if it fails or the timeout expires first.
func (c *commit) succeedsWithin(timeout time.Duration) bool {
	hasEnded := wait.ClosesWithin(c.ended, timeout)
	return hasEnded && c.hasSucceeded
}

// tryEnter records that the event is the round's next member. It returns false if the event would
// overtake an earlier one, and therefore has to stay out.
func (p *position) tryEnter(rd *round) bool {
	if p == nil {
		return true
	}

	if !p.isFirst() {
		previous := p.previous.commit.Load()
		switch {
		case previous == rd.commit:
			// The previous event is ahead of this one in the same round.
		case previous != nil && previous.acceptsDependents.Load():
			rd.addDependency(previous)
		default:
			return false
		}
	}

	p.own.commit.Store(rd.commit)
	return true
}

func (rd *round) addDependency(c *commit) {
	if !slices.Contains(rd.dependencies, c) {
		rd.dependencies = append(rd.dependencies, c)
	}
}

// waitForDependencies waits for the commits that the round depends on, and reports whether they all
// succeeded. Waiting for their events to be settled wouldn't be enough, because one of them could
// have been parked after this round's claim checked for parked events.
func (rd *round) waitForDependencies() bool {
	for _, c := range rd.dependencies {
		if !c.succeedsWithin(limits.PreviousBatchWait) {
			// Make the next round leave out the events behind this commit, so that the rest can
			// proceed.
			c.acceptsDependents.Store(false)
			return false
		}
	}
	return true
}
