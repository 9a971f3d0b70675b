package parking

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// scheduler decides which parked events of a subscription run next. One goroutine owns its fields, and the [poller] writes to
// its channels.
type scheduler struct {
	sub       *subscription
	polled    chan parked.Backlog
	mustServe chan struct{}
	// finished gets a function from each worker, which notes its result.
	finished chan func()

	running int
	// isSuspectRunning pauses new retries for an event that may crash the process.
	isSuspectRunning bool
	// outage probes the events that wait for a service. release probes those that failed before the start, which may have
	// fixed their bug.
	outage, release prober
}

// prober tries events that will probably fail. Each poll allows one, and each success allows a few more in the same group of errors.
// So events that can succeed follow at full speed, and a service that is still down gets few calls.
type prober struct {
	// waitingAs is the state in which the events stay if they fail as before.
	waitingAs parked.State
	take      func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error)

	running, allowed int
	// restUntil is when polls allow probes again.
	last, restUntil time.Time
	// afterGroup precedes the group whose turn it is.
	afterGroup string
	// isDrained reports whether the last search found no event.
	isDrained bool
}

func newScheduler(sub *subscription) *scheduler {
	s := &scheduler{sub: sub, polled: make(chan parked.Backlog, 1), mustServe: make(chan struct{}, 1), finished: make(chan func())}
	s.outage = prober{waitingAs: parked.Unavailable, take: func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error) {
		return sub.table.Probe(ctx, sub.name, afterGroup, limit, lease)
	}}
	s.release.waitingAs = parked.Retrying
	s.beginRelease()
	return s
}

// beginRelease gives one more try to each event that has failed until now.
func (s *scheduler) beginRelease() {
	began := time.Now()
	s.release.isDrained = false
	s.release.take = func(ctx context.Context, afterGroup string, limit int) ([]parked.Leased, error) {
		return s.sub.table.ProbeRetrying(ctx, s.sub.name, afterGroup, limit, time.Since(began), lease)
	}
}

// run returns when ctx has ended and all workers have.
func (s *scheduler) run(ctx context.Context) {
	defer s.watch(ctx)()
	rolledOut, hadEvents, pool := time.After(rollout), false, s.sub.connections
	for ctx.Err() == nil {
		mayBeDue := false
		select {
		case <-ctx.Done():
		case <-rolledOut:
			s.beginRelease()
		case <-s.mustServe:
			s.sub.log.use(ctx, func(ctx context.Context) error { return s.sub.table.Serve(ctx, s.sub.name) })
		case note := <-s.finished:
			note()
			s.noteOthers()
			mayBeDue = true
		case backlog := <-s.polled:
			if hadEvents && backlog.Events == 0 {
				s.sub.log.logger.Info("parking: no event is parked any more", nil)
			}
			hadEvents = backlog.Events > 0
			pool.change(func() { pool.hasEvents = backlog.IsDue || backlog.HasRetrying })
			if mayBeDue = backlog.IsDue; mayBeDue {
				s.outage.allowOne()
			} else if s.running == 0 {
				s.sub.pace.reset()
			}
			// No further event can have failed before the release began, so it stays drained.
			if s.release.isDrained = s.release.isDrained || !backlog.HasRetrying; !s.release.isDrained {
				s.release.allowOne()
			}
		}
		s.startProbes(ctx, &s.outage)
		s.startProbes(ctx, &s.release)
		if mayBeDue {
			s.startRetries(ctx)
		}
		// A worker counts until its successor has started, so that its connection stays kept.
		pool.change(func() { pool.workers = s.running })
	}
	for s.running > 0 {
		(<-s.finished)()
	}
}

// noteOthers notes the results of all workers that have finished, so that one transaction takes events for all of them.
func (s *scheduler) noteOthers() {
	for {
		select {
		case note := <-s.finished:
			note()
		default:
			return
		}
	}
}

// room returns how many more events may be taken.
func (s *scheduler) room() int {
	if s.isSuspectRunning || s.sub.pause.IsOn() {
		return 0
	}
	return min(s.sub.pace.workers(s.sub.share.atOnce(), s.sub.table.Pool().Size)-s.running, maxLeased)
}

func (s *scheduler) startProbes(ctx context.Context, p *prober) {
	s.sub.log.use(ctx, func(timed context.Context) error {
		for room := s.room(); p.allowed > 0 && room > 0; room = s.room() {
			events, err := p.take(timed, p.afterGroup, min(p.allowed, room))
			if len(events) == 0 {
				p.allowed, p.isDrained = 0, err == nil
				return err
			}
			for _, e := range events {
				s.startProbe(ctx, p, &e)
			}
		}
		return nil
	})
}

func (s *scheduler) startProbe(ctx context.Context, p *prober, e *parked.Leased) {
	p.allowed, p.running, p.last = p.allowed-1, p.running+1, time.Now()
	afterGroup := p.afterGroup
	var state parked.State
	s.start(e, func() { state = s.sub.probe(ctx, e) }, func() {
		p.running--
		if state == p.waitingAs || state == parked.Unavailable {
			p.fail(e.Group, s.sub.share.atOnce() == 1)
		} else {
			p.afterGroup, p.allowed = afterGroup, min(p.allowed+probesPerSuccess, maxProbes)
		}
	})
}

func (s *scheduler) startRetries(ctx context.Context) {
	s.sub.log.use(ctx, func(timed context.Context) error {
		for room := s.room(); room > 0; room = s.room() {
			due, err := s.sub.table.Lease(timed, s.sub.name, room, lease)
			for _, e := range due {
				s.start(&e, func() { s.sub.drain(ctx, &e) }, func() {})
			}
			if len(due) < room {
				return err
			}
		}
		return nil
	})
}

// start runs work on a goroutine of its own, and then note on that of the scheduler.
func (s *scheduler) start(e *parked.Leased, work, note func()) {
	s.running, s.isSuspectRunning = s.running+1, e.MayCrash()
	go func() {
		work()
		s.finished <- func() {
			s.running, s.isSuspectRunning = s.running-1, s.isSuspectRunning && !e.MayCrash()
			note()
		}
	}()
}

func (p *prober) allowOne() {
	if p.running == 0 && time.Now().After(p.restUntil) || time.Since(p.last) > probeWait {
		p.allowed = max(p.allowed, 1)
	}
}

// fail gives the next turn to another group.
func (p *prober) fail(group string, isOneAtATime bool) {
	p.afterGroup = group
	// A handler that gets one message at a time must not spend all its time on probes that time out.
	if isOneAtATime {
		p.restUntil = time.Now().Add(time.Since(p.last))
	}
}
