package report

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// Parked events are retried automatically, so they need attention only if there are many of them or
// the retries aren't helping. IdempotencyParkedMany and IdempotencyParkedLong use the same numbers.
const (
	// A handler is failing if at least minFailingEvents await a retry, and its parked events make up
	// over a tenth of its traffic since they were parked. That's measured over at least failingPeriod.
	minFailingEvents = 5
	failingPeriod    = 4 * time.Minute

	longParked = 30 * time.Minute
)

// parkedBacklog counts one handler's parked events that need attention although they will be
// retried. The events waiting behind them aren't included, and neither are those waiting for an
// uncertain call, which is a problem of its own.
type parkedBacklog struct {
	name   string
	events int

	// isFailing is true if many of the handler's events are failing. Otherwise, the events have been
	// parked for too long.
	isFailing bool
}

func (b parkedBacklog) warning() Advice {
	retry := "Once you've fixed the cause, run: " + cmdline.Format("retry-all", b.name)
	if b.isFailing {
		return Advice{
			Lead: "Many events are failing in " + display.Line(b.name) + ". If a deployment caused this, roll it back.",
			More: "The events are parked, so they're delayed but not lost. " + retry,
		}
	}

	return Advice{
		Lead: display.Line(b.name) + " has had events parked for more than 30 minutes.",
		More: "They're still being retried, and later events with the same ordering key are waiting for them. " + retry,
	}
}

// findBacklogs leaves out the handlers that aren't running, since the overview reports that instead.
// After an error, it returns what it has found so far.
func (p parkingSummary) findBacklogs(
	ctx context.Context, store backend.Reader, pauses []PausedHandler,
) ([]parkedBacklog, error) {
	var backlogs []parkedBacklog
	for _, stats := range p.stats {
		if !stats.IsServed || containsPause(pauses, stats.Name) {
			continue
		}

		groups := Filter(p.groups, func(group ParkedGroup) bool { return group.Name == stats.Name })
		isFailing, err := isHandlerFailing(ctx, store, groups)
		if err != nil {
			return backlogs, err
		}

		backlog := parkedBacklog{name: stats.Name, isFailing: isFailing}
		for _, group := range groups {
			switch {
			case group.retryingFor() > longParked:
				backlog.events += int(group.Events - group.AwaitingCall)
			case isFailing:
				backlog.events += group.countFailedRetryable()
			}
		}
		if backlog.events > 0 {
			backlogs = append(backlogs, backlog)
		}
	}
	return backlogs, nil
}

func isHandlerFailing(ctx context.Context, store backend.Reader, groups []ParkedGroup) (bool, error) {
	var failed, behind int
	period := failingPeriod
	for _, group := range groups {
		if group.countFailedRetryable() > 0 && group.retryingFor() <= longParked {
			failed += group.countFailedRetryable()
			behind += int(group.Behind)
			period = max(period, group.retryingFor())
		}
	}
	if failed < minFailingEvents {
		return false, nil
	}

	// With a parking.Lot, the name needn't be the subscriber ID that the claims have.
	first, err := backend.QueryParking(store, func(table backend.ParkingTable) (*ParkedEvent, error) {
		return FindParked(ctx, table, groups[0].First)
	})
	if first == nil {
		return false, err
	}

	// In at least this much traffic, that many parked events are ordinary.
	ordinaryTraffic := 9 * (failed + behind)

	now := time.Now()
	traffic, err := countClaims(ctx, store, first.SubscriberID, now.Add(-period), now, ordinaryTraffic)
	return err == nil && traffic < ordinaryTraffic, err
}

// retryingFor returns how long ago the group's oldest event was parked. It's 0 if that event may be
// stuck, in which case the group needs attention anyway.
func (g ParkedGroup) retryingFor() time.Duration {
	if g.Stuck > 0 {
		return 0
	}
	return time.Since(g.Oldest)
}

// countFailedRetryable counts the group's events that have failed and will be retried. A group
// without an error has only been waiting for earlier events.
func (g ParkedGroup) countFailedRetryable() int {
	if g.Error == "" {
		return 0
	}
	return int(g.countAwaitingRetry())
}
