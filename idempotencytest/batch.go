package idempotencytest

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// pair is two events for one batch. If isNamed is true, the rival is the next event of [Run]. Otherwise, it is a copy.
type pair struct {
	race
	scenario string
}

// findBatches puts each event into a batch with a copy, which changes the same rows, and with the next event, which may change others.
func (p *proof) findBatches() *finding {
	if len(p.baseline.alone) == 0 {
		return nil
	}
	isProcessed := func(i int) bool {
		return i < len(p.events) && p.baseline.stages[i+1].claims() > p.baseline.stages[i].claims()
	}
	for i, event := range p.events {
		if !isProcessed(i) {
			continue
		}
		pairs := []pair{{race{p, i, event, rivalOf(event), false}, fmt.Sprintf("a batch of event %d and a copy", i+1)}}
		if isProcessed(i + 1) {
			pairs = append(pairs, pair{race{p, i, event, p.events[i+1], true}, fmt.Sprintf("a batch of events %d and %d", i+1, i+2)})
		}
		for _, b := range pairs {
			if f := b.find(); f != nil {
				return f
			}
		}
	}
	if len(p.events) == 1 {
		p.untried("a batch of different events", "give Run a second event, for other rows")
	}
	return nil
}

// find compares the batch with its events one by one, first undisturbed and then with a crash after each statement.
func (b pair) find() *finding {
	want := b.play(disturbance{}, false)
	if !b.isNamed && len(want.alone) > 0 && !hasTwo(want.alone) {
		for _, b.rival = range guessRivals(b.event, want.alone[0].EventID) {
			if want = b.play(disturbance{}, false); hasTwo(want.alone) && b.isComplete(want) {
				break
			}
		}
	}
	switch {
	case !b.isComplete(want):
		b.untried(b.scenario, "the second event fails even without a batch")
		return nil
	case !hasTwo(want.alone):
		b.untried(b.scenario, "Run cannot give a copy another event ID")
		return nil
	}

	got := b.play(disturbance{}, true)
	switch {
	case slices.ContainsFunc(got.alone, func(key idempotency.Key) bool { return slices.Contains(got.batched, key) }):
		// The events have then run at the same moment, which is the subject of the races.
		failure := cmp.Or(slices.Concat(got.errors, []string{"no error of the handler, so probably at COMMIT"})...)
		b.Logf("idempotencytest: slow: %s failed, so the handler got each event alone; the batch ended with: %s", b.scenario, failure)
		return nil
	case len(got.alone) > 0 || !hasTwo(got.batched):
		b.untried(b.scenario, "no batch formed; the store cannot claim one, or a middleware passes one event at a time")
	}
	if len(got.batched) == 0 {
		return nil
	}
	const differs = " differs from the same events one by one"
	switch rows, needsOrder := b.unexplained(want, got); {
	case needsOrder:
		b.untried(b.scenario, "their order matters, so they must have one ordering key")
		return nil
	case len(rows) > 0:
		return &finding{promise: b.scenario + differs, rows: rows, cause: b.explain(got, rows)}
	}
	for _, st := range got.crashPoints() {
		r := b.play(disturbance{fault: fault{at: st.point, trouble: crashAfter}}, true)
		if !slices.ContainsFunc(r.statements, func(st statement) bool { return st.fault == crashAfter }) {
			b.untried(fmt.Sprintf("a crash at %q in %s", st.short(), b.scenario), notRepeated)
		} else if rows, _ := b.unexplained(want, r); len(rows) > 0 {
			cause := fmt.Sprintf("the process died after %q, and the batch had done something outside of its transaction; "+
				"write through the context of a message, and give other services an idempotency key for each event", st.short())
			return &finding{promise: "after a crash, " + b.scenario + differs, rows: rows, cause: cause}
		}
	}
	return nil
}

// hasTwo reports whether one handler got two of the keys.
func hasTwo(keys []idempotency.Key) bool {
	subscribers := make(names)
	for _, key := range keys {
		subscribers[key.SubscriberID] = true
	}
	return len(subscribers) < len(keys)
}

// isComplete reports whether a run without a batch has processed both events. An ack is not enough, because a parked event gets one.
func (b pair) isComplete(r *run) bool {
	return r.reply == acked && r.content.claims() >= b.baseline.stages[b.index].claims()+len(r.handled)
}

// unexplained returns the differences from the events one by one. It accepts both orders, because a batch promises none. It excuses
// two events of the user whose order matters, because they need one ordering key and so never share a batch.
func (b pair) unexplained(want, got *run) (rows []difference, needsOrder bool) {
	differ := func(want, got *run) []difference {
		return append(b.ignored.differ(want.content, got.content), b.ignored.differInPayloads(want, got)...)
	}
	if len(differ(want, got)) == 0 {
		return nil, false
	}
	opposite := b
	opposite.event, opposite.rival = b.rival, b.event
	reversed := opposite.play(disturbance{}, false)
	isExplained := func() bool { return len(differ(want, got)) == 0 || len(differ(reversed, got)) == 0 }
	if isExplained() {
		return nil, false
	}
	// Only a second event may write a time, a random value or a generated ID, such as updated_at. Payloads need more runs to show that.
	awaitNextSecond(time.Now())
	for range confirmations {
		want, reversed, got = b.repeat(want), opposite.repeat(reversed), b.play(got.disturbance, true)
		if isExplained() {
			return nil, false
		}
		if len(b.ignored.differ(want.content, got.content)) > 0 && len(b.ignored.differ(reversed.content, got.content)) > 0 {
			break
		}
	}
	if b.isNamed && (!b.isComplete(reversed) || len(differ(want, reversed)) > 0) {
		return nil, true
	}
	return differ(want, got), false
}

// repeat plays the events one by one again, and ignores what differs from the earlier run.
func (b pair) repeat(earlier *run) *run {
	again := b.play(disturbance{advancesIDs: true}, false)
	b.ignored.learn(earlier.content, again.content)
	b.ignored.learnPayloads(earlier, again)
	return again
}

var joinedUpdateSQL = regexp.MustCompile(`(?i)^(with\b.*)?\bupdate\b.*\b(from|join|in|any)\b`)

// explain returns the likely cause and the cure of a batch that differs.
func (b pair) explain(got *run, rows []difference) string {
	const otherwise = "; if the difference is intended, name it in s.MayDiffer; see docs/guides/testing.md#batches"
	for _, st := range got.statements {
		if !b.isNamed && st.inHandler && joinedUpdateSQL.MatchString(st.text) && slices.ContainsFunc(rows, func(d difference) bool { return st.mentions(d.table) }) {
			return fmt.Sprintf("%q changes a row only once, even if two events match it; group the events by row first, and add up their values", st.short()) + otherwise
		}
	}
	return "the handler probably uses only one of its messages, such as msgs[0], or lets two events for one row overwrite each other; " +
		"use all messages, and add up their values for each row" + otherwise
}

// play delivers both events after the earlier ones, in a batch or one by one. After a crash, they are redelivered one by one.
func (b pair) play(d disturbance, isBatch bool) *run {
	s := b.prepare(d.fault, d.advancesIDs)
	defer func() { s.stop() }()
	r, first := s.run, s.statements
	r.mu.Lock()
	r.disturbance, r.handled, r.alone, r.errors = d, nil, nil, nil
	r.mu.Unlock()

	for _, sub := range s.subscriptionsOf(b.event) {
		if r.reply = b.send(s, sub, isBatch); r.reply != acked {
			break
		}
	}
	s.statements.settle(b.quiet)
	if s.hasCrashed() {
		s.stop()
		s = b.startService(r)
		s.statements.record(b.index, fault{})
		s.deliverUntilAcked(b.event)
		r.reply = s.deliverUntilAcked(b.rival)
		s.statements.settle(b.quiet)
	}
	r.statements, r.content = first.list(), b.read()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.published = append(r.published, r.content.unforwarded()...)
	r.content["(published)"], r.content["(effects)"] = listOf("topic", topics(r.published)), listOf("effect", r.effects)
	return r
}

// send delivers the rival as soon as the event waits in a batch. A handler without batches gets it after the event's reply.
func (b pair) send(s *Service, sub subscription, isBatch bool) reply {
	joined, replies := make(chan struct{}), make(chan reply, 1)
	var probe *batch.Probe
	if isBatch {
		probe = &batch.Probe{Size: 2, OnJoin: sync.OnceFunc(func() { close(joined) }), Around: s.watchBatch}
	}
	go func() { replies <- s.send(sub, b.event, probe) }()
	select {
	case <-joined:
	case r := <-replies:
		replies <- r
	}
	if second, first := s.send(sub, b.rival, nil), <-replies; first == acked {
		return second
	}
	return nacked
}

// watchBatch takes the place of [Service.watch], because a batch passes no middleware.
func (s *Service) watchBatch(msgs []*message.Message, handle func() error) error {
	s.run.mu.Lock()
	for _, msg := range msgs {
		key, _ := idempotency.KeyFromContext(msg.Context())
		s.run.batched = append(s.run.batched, key)
	}
	s.run.mu.Unlock()
	return s.observe(handle)
}
