package batch

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// finish ends a round whose members all have a committed claim. One event's AfterCommit callback
// may act for the whole batch, so the callbacks run here, before any message can be acked.
func (rd *round) finish() {
	timeout := limits.CleanupTimeout
	for _, m := range rd.members {
		m.verdict = verdictFinished

		hasTimedOut := m.runAfterCommit(timeout)
		if hasTimedOut {
			timeout = shortenTimeout(timeout, len(rd.members))
		}
	}

	for _, m := range rd.members {
		m.position.settle()
	}
	rd.commit.hasSucceeded = true
}

// runAfterCommit runs the event's AfterCommit callbacks, if it was this delivery that processed the
// event.
func (m *Member) runAfterCommit(timeout time.Duration) (hasTimedOut bool) {
	handlerCtx := m.result.Committed

	// If a duplicate's claim is our own, the COMMIT that got no response did succeed.
	if handlerCtx == nil && m.result.UnknownCommit.Wrote(m.result.Duplicate) {
		handlerCtx = m.result.UnknownCommit.Handler
	}
	if handlerCtx == nil {
		return false
	}

	return handlerCtx.RunAfterCommit(m.Deadlines.Ctx, timeout, m.Info)
}

// shortenTimeout returns the timeout for the remaining AfterCommit callbacks once one has timed
// out. If they all hang, they take less than three full timeouts in total. If only one hangs, the
// others still have enough time.
func shortenTimeout(timeout time.Duration, memberCount int) time.Duration {
	const divisor = 4

	equalShare := limits.CleanupTimeout / time.Duration(memberCount)
	return max(timeout/divisor, equalShare)
}
