package parking

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

const (
	// probesPerSuccess is how many more probes each success allows. It lets a recovered service's
	// events ramp up to full speed, unless two thirds of them still fail.
	probesPerSuccess = 3

	// maxProbeBudget limits the number of calls made to a service that goes down again.
	maxProbeBudget = 16

	// hungProbeWait is the longest that a hanging probe can delay the next one.
	hungProbeWait = time.Minute
)

// prober rations probes, which are retries of events that will probably fail again but might not:
// the service they need may have recovered, or a new release may have fixed their bug.
//
// Each poll allows one probe. A success allows a few more from the same error group, while a
// failure moves on to the next group. Events that can succeed therefore soon run at full speed, and
// a service that's still down gets few calls.
//
// A prober is only used by its [scheduler]'s goroutine.
type prober struct {
	// eventState is the state of the events to probe, which is Unavailable when probing for the end
	// of an outage, and Retrying when probing for a fix in a new release.
	eventState parked.State

	// lease leases up to limit events from the error group that follows afterGroup.
	lease func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error)

	// afterGroup is a cursor over the error groups. The next probe comes from the group that
	// follows it.
	afterGroup string

	// isExhausted reports whether the prober has run out of events.
	isExhausted bool

	// budget is the number of probes that may still be started.
	budget int

	// running is the number of probes in progress.
	running int

	// lastStartedAt is when the most recent probe was started.
	lastStartedAt time.Time

	// cooldownUntil is when polls start allowing probes again.
	cooldownUntil time.Time
}

// probeResult describes a finished probe.
type probeResult struct {
	prober *prober

	// afterGroup is the cursor with which the event was found.
	afterGroup string

	// parkedAs is the event's new state. It's empty unless the event was parked again.
	parkedAs parked.State
}

// newOutageProber returns a prober that finds out whether an unavailable service has recovered.
func newOutageProber(sub *subscription) *prober {
	lease := func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error) {
		return sub.table.Probe(ctx, sub.name, afterGroup, limit, leaseDuration)
	}
	return &prober{eventState: parked.Unavailable, lease: lease}
}

// allowOne makes sure that the budget covers one probe, unless a recent probe is still running or
// cooling down.
func (p *prober) allowOne() {
	isIdle := p.running == 0 && time.Now().After(p.cooldownUntil)
	isOverdue := time.Since(p.lastStartedAt) > hungProbeWait

	if isIdle || isOverdue {
		p.budget = max(p.budget, 1)
	}
}

func (p *prober) recordStart() {
	p.budget--
	p.running++
	p.lastStartedAt = time.Now()
}

// recordSuccess allows more probes, starting from the cursor that found the successful one.
func (p *prober) recordSuccess(afterGroup string) {
	p.running--
	p.afterGroup = afterGroup
	p.budget = min(p.budget+probesPerSuccess, maxProbeBudget)
}

// recordFailure moves the cursor past the error group of the failed probe.
func (p *prober) recordFailure(group string) {
	p.running--
	p.afterGroup = group
}

// coolDown keeps polls from allowing a probe for as long as the latest one took.
func (p *prober) coolDown() {
	p.cooldownUntil = time.Now().Add(time.Since(p.lastStartedAt))
}

// postpone stops probing until a later poll, since there may still be events.
func (p *prober) postpone() {
	p.budget = 0
	p.isExhausted = false
}

// markExhausted stops probing because no events are left.
func (p *prober) markExhausted() {
	p.budget = 0
	p.isExhausted = true
}

// deployProber is a [prober] that finds out whether a new release has fixed failed events.
type deployProber struct {
	prober

	// cutoff restricts the probes to events that last failed before this time.
	cutoff time.Time
}

func newDeployProber(sub *subscription) *deployProber {
	p := &deployProber{eventState: parked.Retrying, cutoff: time.Now()}
	p.lease = func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error) {
		return sub.table.ProbeRetrying(ctx, sub.name, afterGroup, limit, time.Since(p.cutoff), leaseDuration)
	}
	return p
}

// allowOne allows a probe if any events are left. No more events can fail
// before the cutoff, so once the prober has run out, polls don't revive it.
func (p *deployProber) allowOne(backlog parked.Backlog) {
	if !backlog.HasRetrying {
		p.isExhausted = true
	}
	if !p.isExhausted {
		p.prober.allowOne()
	}
}

// restart moves the cutoff to now, which gives every event that has failed so far one more probe.
func (p *deployProber) restart() {
	p.cutoff = time.Now()
	p.isExhausted = false
}

// startProbes leases events and starts their workers, until it runs out of events, uses up the
// prober's budget or reaches the worker limit.
func (s *scheduler) startProbes(ctx context.Context, p *prober) {
	queryCtx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	for {
		limit := min(p.budget, s.leaseLimit())
		if limit <= 0 {
			return
		}

		events, err := p.lease(queryCtx, p.afterGroup, limit)
		if err != nil {
			p.postpone()
			s.sub.log.tableError(ctx, err)
			return
		}
		if len(events) == 0 {
			p.markExhausted()
			return
		}

		for _, leased := range events {
			s.startProbe(ctx, p, &leased)
		}
	}
}

// startProbe starts a worker that retries a single event.
func (s *scheduler) startProbe(ctx context.Context, p *prober, leased *parked.Leased) {
	p.recordStart()
	s.countWorker(leased)

	// The cursor may move while the probe runs.
	afterGroup := p.afterGroup

	go func() {
		result := s.sub.retry(ctx, leased, retryAsProbe)
		s.results <- workerResult{
			leased: leased,
			probe:  &probeResult{prober: p, afterGroup: afterGroup, parkedAs: result.parkedAs},
		}
	}()
}

// finishProbe stays with the event's error group if the probe got through, and moves on to the next
// group otherwise.
func (s *scheduler) finishProbe(leased *parked.Leased, result *probeResult) {
	p := result.prober

	isStillFailing := result.parkedAs == p.eventState || result.parkedAs == parked.Unavailable
	if !isStillFailing {
		p.recordSuccess(result.afterGroup)
		return
	}

	p.recordFailure(leased.Group)

	// A handler that gets one message at a time mustn't spend all its time on probes that time out.
	if s.sub.concurrency() == 1 {
		p.coolDown()
	}
}
