package background

import (
	"context"
	"sync/atomic"
	"time"
)

// Poll marks the reads of one pass of a job, and says how recent their results have to be.
//
// Time is divided into rounds of the job's interval, and the polls of one round share a query.
type Poll struct {
	// needsFresh restricts the poll to a query that begins after the poll has asked.
	needsFresh bool

	interval time.Duration
	roundEnd time.Time

	// wasShared is set once the poll has reached a [Shared].
	wasShared atomic.Bool
}

type pollKey struct{}

// NewPoll returns a poll in the current round.
func NewPoll(interval time.Duration) *Poll {
	return &Poll{interval: interval, roundEnd: time.Now().Truncate(interval).Add(interval)}
}

// NewFreshPoll is like [NewPoll], but the poll sees everything that was committed before it. It
// only shares a query with the polls that are waiting at the same time, or with those of the same
// round and [Startup], for which it's enough to see what was committed before the startup.
func NewFreshPoll(interval time.Duration) *Poll {
	poll := NewPoll(interval)
	poll.needsFresh = true
	return poll
}

// WithPoll marks the reads that use the returned context as part of poll.
func WithPoll(ctx context.Context, poll *Poll) context.Context {
	return context.WithValue(ctx, pollKey{}, poll)
}

// IsPoll reports whether ctx comes from [WithPoll].
func IsPoll(ctx context.Context) bool {
	return ctx.Value(pollKey{}) != nil
}

// Delay returns how long to wait before the next poll, for a job that needs current results.
//
// Polls that share a query meet at the start of the next round, so that none gets an old result.
// Other polls stay spread out, because together they would each need a connection.
func (p *Poll) Delay() time.Duration {
	if !p.wasShared.Load() {
		return p.interval
	}

	// The wall clock may have been set back.
	delay := min(time.Until(p.roundEnd), p.interval)

	// Concurrent timers that are due at once can crash the race detector under package synctest.
	return max(delay, time.Nanosecond)
}
