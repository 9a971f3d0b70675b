// Package install puts the middleware on a router. It gives each handler its subscriber ID, and runs background jobs while the router runs.
package install

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"weak"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/delivery"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/produced"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/stacks"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Installer puts the deliveries of one middleware on routers.
type Installer struct {
	Config
	withoutBatches delivery.Runner
	// roster has the handlers that use the middleware without Install.
	roster *roster
	topics topics
}

// Config has the parts of an [Installer].
type Config struct {
	Runner   *delivery.Runner
	Produced *produced.Tracker
	Jobs     []Job

	// Chooses is the function of WithHandlers, or nil.
	Chooses func(handler string) bool

	Store parked.Identified
	// History is nil if the store has none.
	History History
	// SubscriberIDOf returns the ID that the options give to a handler. HasOneID reports whether all get the same.
	SubscriberIDOf func(handler string) (string, error)
	HasOneID       bool
	// CheckParkingID returns an error if the options contradict the ID that a handler has in parking.Subscriber.
	CheckParkingID func(handler, id string) error
	// IsolatedIDs are the subscriber IDs for which the store has an isolation level.
	IsolatedIDs []string
	// MayPause reports whether handlers obey their Pauses.
	MayPause bool
	Pauses   *pause.Watcher

	MaxHold time.Duration
	Outages *progress.Outages
	Logger  watermill.LoggerAdapter
}

// Job is work in the background.
type Job interface {
	// Run works until ctx ends. It has a goroutine of its own, from a router's first subscription to its last.
	Run(ctx context.Context, subscriberIDs iter.Seq[string])
	// Flush is called when a handler stops. It waits for work that must be finished before the process ends.
	Flush() error
}

// New returns an installer, and starts nothing.
func New(c Config) *Installer {
	m := &Installer{Config: c, withoutBatches: *c.Runner, topics: topics{readers: make(map[string]int)}}
	m.withoutBatches.Batches = nil
	m.roster = newRoster(m)
	return m
}

// Middleware is documented in the root package. It makes no batches, because they would bypass middleware inside of it.
//
//nolint:contextcheck,nolintlint // Each message has its own context. Without this line, the linter reports all callers.
func (m *Installer) Middleware(next message.HandlerFunc) message.HandlerFunc {
	idempotent := m.middleware(&m.withoutBatches, next)
	return func(msg *message.Message) ([]*message.Message, error) {
		if handler := message.HandlerNameFromCtx(msg.Context()); handler != "" && !m.isChosen(handler) {
			return next(msg)
		}
		return idempotent(msg)
	}
}

func (m *Installer) isChosen(handler string) bool { return m.Chooses == nil || m.Chooses(handler) }

func (m *Installer) middleware(runner *delivery.Runner, next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if batch.HandlerOf(msg.Context()) == nil {
			stacks.GrowForTransaction()
		}
		arrival := inbound.ArrivalOf(msg)
		var from inbound.Subscription = direct{m}
		if s, ok := arrival.Subscription.(*subscription); ok && s.installation.m == m {
			from = s
		}
		return runner.Deliver(msg, arrival, from, next)
	}
}

// direct stands for the subscription of messages without Install. The middleware then has no lifetime, so no recovery runs.
type direct struct{ m *Installer }

// SubscriberID implements [inbound.Subscription].
func (d direct) SubscriberID(handler string) (string, error) { return d.m.roster.idOf(d.m, handler) }

// Delivered implements [inbound.Subscription].
func (direct) Delivered(context.Context, string) {}

// Install is documented in the root package.
//
//nolint:contextcheck,nolintlint // Each message has its own context. Without this line, the linter reports all callers.
func (m *Installer) Install(router *message.Router, handlers ...string) {
	if router.IsRunning() {
		m.Logger.Error(logs.Mistake(logs.LateInstall, "idempotency: Install has no effect after router.Run; call it before"), nil, nil)
		return
	}
	router.AddPlugin(func(router *message.Router) error {
		if err := m.install(router, handlers); err != nil {
			return fmt.Errorf("idempotency: Install: %w", err)
		}
		return nil
	})
}

// install runs when the router has all its handlers and middleware.
func (m *Installer) install(router *message.Router, names []string) error {
	isCovered := func(handler string) bool {
		return !compat.IsRelay(handler) && m.isChosen(handler) && (len(names) == 0 || slices.Contains(names, handler))
	}
	known := slices.Sorted(maps.Keys(router.Handlers()))
	own, all := m.installationOn(router)
	var errs []error
	for _, name := range names {
		if !slices.Contains(known, name) {
			errs = append(errs, fmt.Errorf("%w: the router has no handler %q; it has %q; if you add that handler later or only with some settings, "+
				"protect it with WithHandlers instead", fault.ErrSetup, name, known))
		} else if !m.isChosen(name) {
			errs = append(errs, fmt.Errorf("%w: WithHandlers leaves out handler %q, which Install names; list the protected handlers in only one place", fault.ErrSetup, name))
		}
	}
	tags := tagsOf(router)
	for _, handler := range known {
		if !isCovered(handler) {
			continue
		}
		owner := handler
		if m.HasOneID && len(names) > 0 {
			owner = strings.Join(slices.Sorted(slices.Values(names)), ", ")
		}
		_, err := own.roster.register(m, handler, owner, tags[handler])
		errs = append(errs, err)
		if slices.ContainsFunc(all, func(other *installation) bool { return other != own && other.covers(handler) }) {
			errs = append(errs, fmt.Errorf("%w: handler %q has two middlewares, and the options of one would be ignored; name the handlers of each in Install", fault.ErrSetup, handler))
		}
	}
	if err := errors.Join(errs...); err != nil {
		for _, in := range endStart(weak.Make(router)) {
			in.roster.release()
		}
		return err
	}

	own.selections = append(own.selections, isCovered)
	own.innermost.add()
	return nil
}

// installation is one [Installer] on one router, however often Install was called.
type installation struct {
	m      *Installer
	roster *roster
	// selections has a function for each call of Install, which reports whether that call covers a handler.
	selections []func(handler string) bool
	innermost  *innermost
	idle       produced.Idle
	leftOut    leftOut
	// parking holds the IDs of the running subscribers of parking.Subscriber.
	parking sync.Map
	// searched is the time that [subscription.checkHistory] has used up, and searchedAt its last start. The router starts one
	// handler at a time.
	searched   time.Duration
	searchedAt time.Time
	// isRouterClosing is set before the router closes its first subscriber. It closes them
	// concurrently, so one handler's subscriber may be gone before another's shutdown begins.
	isRouterClosing atomic.Bool
	readers         topicReaders

	mu            sync.Mutex
	subscriptions int
	stopJobs      context.CancelFunc
}

func newInstallation(m *Installer, router *message.Router) *installation {
	in := &installation{m: m, roster: newRoster(router)}
	in.innermost = newInnermost(router, in.middleware)
	in.decorate(router)
	return in
}

// middleware delivers the messages of covered handlers, and lets the others pass.
func (in *installation) middleware(next message.HandlerFunc) message.HandlerFunc {
	idempotent := in.m.middleware(in.m.Runner, next)
	return func(msg *message.Message) ([]*message.Message, error) {
		switch handler := message.HandlerNameFromCtx(msg.Context()); {
		case handler == "" && !in.leftOut.has(msg):
			return nil, in.m.holdStray()
		case handler != "" && in.covers(handler):
			return idempotent(msg)
		}
		return next(msg)
	}
}

func (in *installation) covers(handler string) bool {
	return slices.ContainsFunc(in.selections, func(isCovered func(string) bool) bool { return isCovered(handler) })
}

// subscribe counts a subscription until end is called. The first one starts the router's background jobs. The last one ends them and
// releases the subscriber IDs.
func (in *installation) subscribe(topic string) (end func()) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.m.topics.count(topic, 1)
	if in.subscriptions++; in.subscriptions == 1 {
		in.roster.resume()
		in.stopJobs = in.startJobs()
	}
	return sync.OnceFunc(func() {
		in.mu.Lock()
		defer in.mu.Unlock()
		in.m.topics.count(topic, -1)
		if in.subscriptions--; in.subscriptions == 0 {
			in.stopJobs()
			in.roster.release()
		}
	})
}

// logUnmatched names the handlers for which no Install was called, and the isolation levels that reach no handler, once for a router.
func (in *installation) logUnmatched(router *message.Router, handlers []string) {
	m, all := in.m, endStart(weak.Make(router))
	if len(all) == 0 {
		return
	}
	uncovered := slices.DeleteFunc(handlers, func(handler string) bool {
		return compat.IsRelay(handler) || slices.ContainsFunc(all, func(other *installation) bool { return other.covers(handler) })
	})
	if len(uncovered) > 0 {
		m.Logger.Info("idempotency: these handlers are left out, so they may process an event twice: "+strings.Join(uncovered, ", "),
			watermill.LogFields{"note": "handlers that you add after router.Run are not listed"})
	}
	for _, id := range m.IsolatedIDs {
		const text = "idempotency: WithIsolation names a subscriber ID that no handler has; correct it, unless that handler comes later or has another router"
		switch fields := (watermill.LogFields{"subscriber": id}); {
		case m.IsRunning(id):
		// A service with WithHandlers may add the handler after router.Run, which must not raise an alert.
		case m.Chooses != nil:
			m.Logger.Info(text, fields)
		default:
			m.Logger.Error(logs.Mistake(logs.UnknownIsolatedID, text), fmt.Errorf("the handlers have the IDs %q", slices.Sorted(in.roster.ids)), fields)
		}
	}
}

// holdStray holds a message that has lost its context. Nobody knows whether its handler is covered, and the message may be a
// copy, which cannot go back to the broker.
func (m *Installer) holdStray() error {
	err := fmt.Errorf("%w: outer middleware replaced the message's context; derive the new one from msg.Context(), and copy messages with CopyWithContext", fault.ErrSetup)
	defer m.Outages.Holds.AddStray(err)()
	m.Outages.Enter(fault.CorrectSetup, err, nil)
	defer m.Outages.Leave(fault.CorrectSetup)
	<-time.After(m.MaxHold)
	return err
}

// startJobs starts the jobs that must run although no event arrives.
func (in *installation) startJobs() (stop context.CancelFunc) {
	ctx, stop := context.WithCancel(context.Background())
	for _, job := range in.m.Jobs {
		go job.Run(ctx, in.roster.ids)
	}
	if tracker := in.m.Produced; tracker.Finder != nil {
		go tracker.WatchIdle(ctx, &in.idle, in.roster.ids)
	}
	return stop
}
