package parking

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// scheduler decides which parked events of a subscription run next. One goroutine owns its fields.
//
// Events that wait for a service run as probes. Each poll allows one, and each success allows a few more in the same group of errors.
// So a service that is back gets its events at full speed, and one that is still down gets few.
type scheduler struct {
	sub      *subscription
	finished chan job
	// running includes probing.
	running, probing int
	allowedProbes    int
	lastProbe        time.Time
	// restUntil is when polls allow probes again.
	restUntil time.Time
	// afterGroup precedes the group whose turn it is.
	afterGroup string
}

// job is what a worker reports at its end.
type job struct {
	isProbe, isAvailable bool
	// afterGroup is for the next probe.
	afterGroup string
}

func newScheduler(s *subscription) *scheduler {
	return &scheduler{sub: s, finished: make(chan job, workers)}
}

// run returns when ctx has ended and all workers have.
func (s *scheduler) run(ctx context.Context) {
	ticker := time.NewTicker(s.sub.interval())
	defer ticker.Stop()
	for ctx.Err() == nil {
		s.startProbes(ctx)
		s.startRetries(ctx)
		select {
		case <-ctx.Done():
		case j := <-s.finished:
			s.note(j)
		case <-ticker.C:
			if s.probing == 0 && time.Now().After(s.restUntil) || time.Since(s.lastProbe) > probeWait {
				s.allowedProbes = max(s.allowedProbes, 1)
			}
		}
	}
	for range s.running {
		<-s.finished
	}
}

func (s *scheduler) startProbes(ctx context.Context) {
	s.sub.use(ctx, func(timed context.Context) error {
		for ; s.allowedProbes > 0 && s.running < workers; s.allowedProbes-- {
			e, err := s.sub.table.Probe(timed, s.sub.name, s.afterGroup, lease)
			if err != nil || e == nil {
				s.allowedProbes = 0
				return err
			}
			s.running, s.probing, s.lastProbe = s.running+1, s.probing+1, time.Now()
			j := job{isProbe: true, afterGroup: s.afterGroup}
			go func() {
				if j.isAvailable = s.sub.probe(ctx, e); !j.isAvailable {
					j.afterGroup = e.Group
				}
				s.finished <- j
			}()
		}
		return nil
	})
}

func (s *scheduler) startRetries(ctx context.Context) {
	if s.running == workers {
		return
	}
	s.sub.use(ctx, func(timed context.Context) error {
		due, err := s.sub.table.Lease(timed, s.sub.name, workers-s.running, lease)
		for _, e := range due {
			s.running++
			go func() {
				s.sub.drain(ctx, &e)
				s.finished <- job{}
			}()
		}
		return err
	})
}

func (s *scheduler) note(j job) {
	s.running--
	if j.isProbe {
		s.probing, s.afterGroup = s.probing-1, j.afterGroup
	}
	// A handler that gets one message at a time must not spend all its time on probes that time out.
	if j.isProbe && !j.isAvailable && !wait.IsClosed(s.sub.turns.parallel) {
		s.restUntil = time.Now().Add(time.Since(s.lastProbe))
	}
	if j.isAvailable {
		s.allowedProbes = min(s.allowedProbes+probesPerSuccess, maxProbes)
	}
}
