package parking

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

var pollers shared[pollerKey, *poller]

type pollerKey struct {
	table    parked.Table
	interval time.Duration
}

// poller reads the table for all subscriptions of the process, and wakes the schedulers that have work. So idle handlers cost the same
// statements and one connection, whatever their number.
type poller struct {
	pollerKey
	log  *sparseLog
	stop func()

	mu sync.Mutex
	// schedulers has those of each name. A name has several if the process runs several instances of its handler.
	schedulers map[string][]*scheduler
}

// watch wakes the scheduler until the result is called.
func (s *scheduler) watch(ctx context.Context) (stop func()) {
	name, key := s.sub.name, pollerKey{s.sub.table, s.sub.interval()}
	p, leave := pollers.join(key, func() *poller { return startPoller(ctx, key, newSparseLog(s.sub.logger)) })
	p.mu.Lock()
	defer p.mu.Unlock()
	p.schedulers[name] = append(p.schedulers[name], s)
	return func() {
		p.mu.Lock()
		p.schedulers[name] = slices.DeleteFunc(p.schedulers[name], func(other *scheduler) bool { return other == s })
		if len(p.schedulers[name]) == 0 {
			delete(p.schedulers, name)
		}
		p.mu.Unlock()
		if leave() {
			p.stop()
		}
	}
}

// startPoller returns a poller that outlasts ctx, because other subscriptions may join it.
func startPoller(ctx context.Context, key pollerKey, log *sparseLog) *poller {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var running sync.WaitGroup
	p := &poller{pollerKey: key, log: log, stop: func() { cancel(); running.Wait() }, schedulers: make(map[string][]*scheduler)}
	running.Go(func() { p.run(ctx) })
	return p
}

func (p *poller) run(ctx context.Context) {
	polls, rounds := time.NewTicker(p.interval), time.NewTicker(parked.ServeInterval)
	defer polls.Stop()
	defer rounds.Stop()
	var backlogs []parked.Backlog
	for round := 0; ; {
		select {
		case <-ctx.Done():
			return
		case <-polls.C:
			p.log.use(ctx, func(ctx context.Context) (err error) {
				backlogs, err = p.table.Poll(ctx)
				return err
			})
			for _, b := range backlogs {
				p.each(b.Name, func(s *scheduler) { offer(s.polled, b) })
			}
		case <-rounds.C:
			round++
			p.serve(ctx, backlogs, round)
		}
	}
}

// serve leaves signs of life, and logs the events of names that have none. By the first round, all handlers of the service have started.
func (p *poller) serve(ctx context.Context, backlogs []parked.Backlog, round int) {
	p.mu.Lock()
	names := slices.Collect(maps.Keys(p.schedulers))
	p.mu.Unlock()
	var withEvents, wanted []string
	p.log.use(ctx, func(ctx context.Context) (err error) {
		wanted, err = p.table.ServeAll(ctx, names)
		return err
	})
	for _, b := range backlogs {
		switch {
		case b.Events == 0:
		case slices.Contains(names, b.Name):
			withEvents = append(withEvents, b.Name)
		case !b.IsServed:
			p.log.error(fmt.Sprintf("parking: no subscriber serves %q; start the handler that parked its events, or discard them", b.Name),
				fmt.Errorf("parked events: %d", b.Events))
		}
	}
	// Events seldom need mending, so their names take turns.
	if slices.Sort(withEvents); len(withEvents) > 0 {
		wanted = append(wanted, withEvents[round%len(withEvents)])
	}
	for _, name := range wanted {
		p.each(name, func(s *scheduler) { offer(s.mustServe, struct{}{}) })
	}
}

func (p *poller) each(name string, do func(s *scheduler)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.schedulers[name] {
		do(s)
	}
}

// offer does not wait, because one busy scheduler must not delay the others.
func offer[T any](to chan<- T, value T) {
	select {
	case to <- value:
	default:
	}
}
