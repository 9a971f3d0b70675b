package idempotencytest

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/calls"
)

// batchKind says which function has added a handler.
type batchKind int

const (
	noBatches batchKind = iota
	unordered
	ordered
)

func kindOf(msg *message.Message) batchKind {
	switch h := batch.HandlerOf(msg.Context()); {
	case h == nil:
		return noBatches
	case h.IsOrdered:
		return ordered
	}
	return unordered
}

// pair is two events for one batch. If isNamed is true, the rival is the next event of [Run]. Otherwise, it is a copy.
type pair struct {
	race
	// Only handlers of this kind get a batch, because the two kinds have different rules and Run cannot say whose row differs.
	kind     batchKind
	scenario string
}

// findBatches puts each event into a batch with a copy, which changes the same rows, and with the next event, which may change others.
func (p *proof) findBatches(kind batchKind) *finding {
	if len(p.baseline.alone[kind]) == 0 {
		return nil
	}
	isProcessed := func(i int) bool {
		return i < len(p.events) && p.baseline.stages[i+1].claims() > p.baseline.stages[i].claims()
	}
	for i, event := range p.events {
		if !isProcessed(i) {
			continue
		}
		pairs := []pair{{race{p, i, event, rivalOf(event), false}, kind, fmt.Sprintf("a batch of event %d and a copy", i+1)}}
		if isProcessed(i + 1) {
			pairs = append(pairs, pair{race{p, i, event, p.events[i+1], true}, kind, fmt.Sprintf("a batch of events %d and %d", i+1, i+2)})
		}
		for _, b := range pairs {
			if f := b.find(); f != nil {
				return f
			}
		}
	}
	if kind == ordered && !p.hasTriedOrder {
		p.untried("the order within a batch", "give Run two events in a row whose order matters, such as two states of one order")
	}
	if len(p.events) == 1 {
		p.untried("a batch of different events", "give Run a second event, for other rows")
	}
	return nil
}

// find compares the batch with its events one by one, first undisturbed and then with a crash after each statement.
func (b pair) find() *finding {
	want := b.play(disturbance{}, false)
	if !b.isNamed && len(want.alone[b.kind]) > 0 && !hasTwo(want.alone[b.kind]) {
		for _, b.rival = range guessRivals(b.event, want.alone[b.kind][0].EventID) {
			if want = b.play(disturbance{}, false); hasTwo(want.alone[b.kind]) && b.isComplete(want) {
				break
			}
		}
	}
	switch {
	case !b.isComplete(want):
		b.untried(b.scenario, "the second event fails even without a batch")
		return nil
	case !hasTwo(want.alone[b.kind]):
		b.untried(b.scenario, "Run cannot give a copy another event ID")
		return nil
	}

	got := b.play(disturbance{}, true)
	switch {
	case b.hasFailed(got):
		return b.judgeFailure(got)
	case len(got.alone[b.kind]) > 0 || !hasTwo(got.batched):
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
	case b.kind == unordered && b.isNamed && len(b.ignored.differ(want.content, got.content)) > 0:
		b.untried("the order within a batch", b.scenario+" has the result of their opposite order; AddBatchHandler and s.Handle allow that, "+
			"so if your service uses AddOrderedBatchHandler, give Run your own router")
	}
	if b.kind == ordered && b.orderMatters(want) {
		// A copy differs only in its ID, so it says little about the order of the content.
		b.hasTriedOrder = b.hasTriedOrder || b.isNamed
		for range orderRepeats {
			r := b.play(disturbance{}, true)
			if rows, _ := b.unexplained(want, r); len(rows) > 0 {
				return &finding{promise: "at times, " + b.scenario + differs, rows: rows, cause: "the handler probably ranges over a map, whose order is random; " + mergeInOrder}
			}
		}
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

// hasFailed reports whether the handler got an event of the batch again, alone.
func (b pair) hasFailed(r *run) bool {
	return slices.ContainsFunc(r.alone[b.kind], func(key idempotency.Key) bool { return slices.Contains(r.batched, key) })
}

// judgeFailure judges a batch that fails although its events succeed alone. That only costs speed, but an ordered handler would
// pay it in nearly every batch. Call.Once fails each batch by design.
func (b pair) judgeFailure(got *run) *finding {
	failure := cmp.Or(slices.Concat(got.errors, []string{got.callRequest, "no error of the handler, so probably at COMMIT"})...)
	if b.kind == ordered && !strings.Contains(failure, calls.ErrPending.Error()) && b.hasFailed(b.play(disturbance{}, true)) {
		return &finding{
			promise: b.scenario + " fails, although the same events succeed one by one",
			cause: failure + "; an ordered batch often has several events for one row, so most batches would fail; " + mergeInOrder +
				"; see docs/guides/testing.md#batches",
		}
	}
	b.Logf("idempotencytest: slow: %s failed, so the handler got each event alone; the batch ended with: %s", b.scenario, failure)
	return nil
}

// orderRepeats is enough to find a handler that ranges over a map in 99 of 100 tests. Go swaps two entries only once in eight times.
const orderRepeats = 35

// orderMatters reports whether the events fail or leave other tables in the opposite order.
func (b pair) orderMatters(want *run) bool {
	reversed := b.opposite().play(disturbance{}, false)
	return !b.isComplete(reversed) || len(b.ignored.differ(want.content, reversed.content)) > 0
}

func (b pair) opposite() pair {
	b.event, b.rival = b.rival, b.event
	return b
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

// unexplained returns the differences from the events one by one. Unless the handler is ordered, it accepts both orders. It then excuses
// two events of the user whose order matters, because they need one ordering key and so never share a batch.
func (b pair) unexplained(want, got *run) (rows []difference, needsOrder bool) {
	differ := func(want, got *run) []difference {
		return append(b.ignored.differ(want.content, got.content), b.ignored.differInPayloads(want, got)...)
	}
	if len(differ(want, got)) == 0 {
		return nil, false
	}
	if b.kind == ordered {
		return b.unexplainedInOrder(want, got), false
	}
	opposite := b.opposite()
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

// unexplainedInOrder first learns the values that only a second event writes, and that differ in each run. A later batch with the
// right tables is not an excuse, because the handler may keep the order by chance.
func (b pair) unexplainedInOrder(want, got *run) (rows []difference) {
	awaitNextSecond(time.Now())
	for range confirmations {
		want = b.repeat(want)
		if rows = b.ignored.differ(want.content, got.content); len(rows) > 0 {
			break
		}
		if rows = b.ignored.differInPayloads(want, got); len(rows) == 0 {
			break
		}
		got = b.play(got.disturbance, true)
	}
	return rows
}

// repeat plays the events one by one again, and ignores what differs from the earlier run.
func (b pair) repeat(earlier *run) *run {
	again := b.play(disturbance{advancesIDs: true}, false)
	b.ignored.learn(earlier.content, again.content)
	b.ignored.learnPayloads(earlier, again)
	return again
}

var joinedUpdateSQL = regexp.MustCompile(`(?i)^(with\b.*)?\bupdate\b.*\b(from|join|in|any)\b`)

const mergeInOrder = "go through msgs in their order, and merge the events of each row before you write it: add up amounts, and let the last state win"

// explain returns the likely cause and the cure of a batch that differs.
func (b pair) explain(got *run, rows []difference) string {
	const otherwise = "; if the difference is intended, name it in s.MayDiffer; see docs/guides/testing.md#batches"
	cure := "group the events by row first, and add up their values"
	if b.kind == ordered {
		cure = mergeInOrder
	}
	for _, st := range got.statements {
		if (!b.isNamed || b.kind == ordered) && st.inHandler && joinedUpdateSQL.MatchString(st.text) && slices.ContainsFunc(rows, func(d difference) bool { return st.mentions(d.table) }) {
			return fmt.Sprintf("%q changes a row only once, even if two events match it; %s", st.short(), cure) + otherwise
		}
	}
	if b.kind == ordered {
		return "an ordered batch has several events of one ordering key, and the handler probably keeps only the first, reads a row once for both, " +
			"or loses their order in a map or a sort; " + cure + otherwise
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
	r.disturbance, r.handled, r.errors, r.callRequest, r.kind = d, nil, nil, "", b.kind
	clear(r.alone)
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

// skipOtherKind removes the probe for handlers that are not to get a batch in this run.
func (s *Service) skipOtherKind(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		s.run.mu.Lock()
		wanted := s.run.kind
		s.run.mu.Unlock()
		if wanted != noBatches && kindOf(msg) != wanted {
			msg.SetContext(batch.WithProbe(msg.Context(), nil))
		}
		return next(msg)
	}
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
