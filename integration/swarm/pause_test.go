package swarm

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// This file follows the pauses of handlers. The other rules show that a pause loses, doubles and reorders nothing.

// pause pauses a handler for a while, and resumes it.
func (p *person) pause(*feature) {
	// With the real clock, a second pause would double the time of a seed.
	if p.hasRealClock() && p.usedSoFar().has(pauses) {
		return
	}
	handler, began := p.handlers[p.below(pauses, len(p.handlers))], time.Now()
	ctx, cancel := context.WithCancel(p.t.Context())
	defer cancel()
	// An impatient person resumes the handler while its events still run.
	if p.below(pauses, 5) == 0 {
		go func() {
			p.await(time.Minute, func() bool { return ctx.Err() != nil || p.isPaused(handler) })
			_ = sleep(ctx, p.upTo(pauses, 4*time.Second))
			cancel()
		}()
	}
	if _, err := p.execute(ctx, "", "", "pause", handler); err == nil {
		p.watchStopped(handler, began)
	}
	// The command fails if a handler keeps SQLite's only lock for long.
	p.await(p.patience, func() bool { return !p.isPaused(handler) || p.command("", "resume", handler) })
	p.addSpan(entry{actor: p.name, kind: paused, detail: handler}, began, 0)
}

func (p *person) isPaused(handler string) bool {
	return len(p.query("select 1 from idempotency_claim where subscriber_id = '"+pause.Key(handler).SubscriberID+"'")) > 0
}

// watchStopped notes what a handler does after the command has reported that it has stopped. Each entry lasts from the pause until that report.
func (p *person) watchStopped(handler string, began time.Time) {
	const effects = "select run from effect"
	reported, before, starts := time.Now(), slices.Concat(p.query(effects)...), len(p.all(started))
	length := p.upTo(pauses, 15*p.unit)
	// A long pause outlasts the leases, the longest hold of a message, and the time after which parking misses a handler.
	if !p.hasRealClock() && p.below(pauses, 20) == 0 {
		length = 17 * time.Minute
	}
	<-time.After(length)
	after := slices.Concat(p.query(effects)...)
	for i, start := range p.all(started) {
		hasCommitted := slices.Contains(after, start.detail) && !slices.Contains(before, start.detail)
		// The goroutines of a crashed instance run to their end, although a real process would be gone.
		isAfterCrash := slices.ContainsFunc(p.all(crashed), func(e entry) bool { return e.actor == start.actor && e.number < start.number })
		if strings.HasPrefix(start.subject, handler+"/") && (i >= starts && !isAfterCrash || hasCommitted) {
			p.addSpan(entry{actor: start.actor, kind: ranInPause, subject: start.subject, detail: start.detail}, began, time.Until(reported))
		}
	}
	if !p.has(withPause) || p.broker.showsPause(handler) {
		p.use(pauses)
	}
}

// findErrorOfPause looks for an error that is logged during a pause or just after it, and has no other cause.
func (s *snapshot) findErrorOfPause() (string, []string) {
	for _, during := range s.all(paused) {
		during.until += 2 * limits.PauseInterval
		for _, e := range s.all(logged) {
			if e.overlaps(during) && s.isCausedByPause(e) {
				return e.String(), []string{e.subject}
			}
		}
	}
	return "", nil
}

// isCausedByPause knows the errors that a pause could cause, and what else can. Most other errors are those of flawed events.
func (s *snapshot) isCausedByPause(e entry) bool {
	says := func(parts ...string) bool {
		return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(fmt.Sprint(e.detail, e.err), part) })
	}
	losesBroker := s.has(crashes) || s.has(rebalances) || s.has(lostAcks)
	switch {
	case strings.Contains(e.detail, "pause"):
		// The instance reports its own failed query or subscription, which may have begun a while ago.
		e.from -= limits.CleanupTimeout
		wasDisconnected := says("cannot subscribe") && slices.ContainsFunc(s.find(disconnected, e.actor), e.overlaps)
		return e.err == nil || !wasDisconnected && !s.mayMissPause(e)
	case e.blames(pause.ErrPaused), says("a message cannot be parked", "no subscriber serves"):
		return true
	case says("context canceled", "takes longer than the broker waits"):
		return !losesBroker && !s.has(restarts) && !s.has(nextHandler) && s.setup[delivery] != "competing"
	}
	return says("goes back to the broker each time", "Subscription interrupted", "cannot consume") && !losesBroker
}
