package idempotencytest

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Run tests that a service processes events once, whatever fails. It starts the service on a database of its own and delivers the
// events, first undisturbed and then once for each possible failure. That takes about a second, or a few on MySQL. The [guide]
// has a whole example.
//
// server is one of these:
//
//   - The address of a PostgreSQL server, such as "postgres://postgres:secret@localhost".
//   - The address of a MySQL or MariaDB server, such as "root:secret@tcp(localhost:3306)/". The test must import
//     github.com/go-sql-driver/mysql.
//   - The name of a driver for SQLite, such as "sqlite".
//
// The role must be allowed to create databases. Run leaves them on the server for the next tests. Their names begin with
// "idempotencytest_".
//
// start migrates the database and returns the service's router, before router.Run. Run calls it for each start of the service,
// always on the same database. Each scenario begins with the rows that the first call has left. So insert the rows that your events
// need only in that call, for example with a [sync.Once].
//
// # Scenarios
//
// Run tries these scenarios:
//
//   - The process dies after a statement. The service starts again, and the broker redelivers the event. Run does that for each
//     statement.
//   - The database returns an error instead of executing a statement, again for each statement.
//   - The message's context ends while the handler runs, as three seconds after a shutdown has begun.
//   - A copy of the event with another event ID is processed between two statements. [Service.RaceWith] adds events with other
//     content.
//   - A handler of [idempotency.AddBatchHandler] gets each event in a batch with such a copy, and in a batch with the next event. Run
//     repeats each batch with a crash after each statement.
//
// After a failure, Run compares all tables, the topics and payloads of published messages, and the effects that [Service.Effect] has
// recorded. They must equal those of the undisturbed run. Messages in an outbox count as published, so its forwarder need not run. Two
// events at once or in a batch must have the same result as one by one, in either order.
//
// At the first difference, the test fails with the rows that differ, the cause and the fix. It also fails if no event changed anything
// or left a claim, because it would prove nothing. It fails for a publish before the commit, or a statement after the handler's return.
//
// Times, random values and generated IDs differ from run to run. Run ignores each column, JSON field or other payload that contains
// one, and logs it as "not compared". [Service.MayDiffer] names further ones.
//
// If a batch fails and its events succeed alone, only speed is lost. So Run logs "slow" with the error, and the test passes.
//
// # Ordered batches
//
// A handler of [idempotency.AddOrderedBatchHandler] gets the same batches, and Run assumes that all events have one ordering key. So
// a batch must have the result of its events in their order. It must not fail either, unless the handler uses [idempotency.Call.Once].
//
// Give Run two events in a row whose order matters, such as two states of one order. Run invents no content, so a single event cannot
// show that the wrong state wins. If the order matters, Run repeats the batch 35 times, because a map loses the order only at times.
//
// # Scenarios that were not tried
//
// Run checks that each scenario really happened. If one did not, the test passes and logs "not tried" with a reason, which go test -v
// shows:
//
//   - "it was skipped as a duplicate, parked or dead-lettered": check the event's ID and payload.
//   - "Install leaves it out": that is correct if you chose so. Run acks the events of that handler without calling it.
//   - "Run cannot give a copy another event ID": with WithKey, Run looks for the parts of the ID in the metadata and the payload. If
//     the ID is a hash, run the test again without WithKey.
//   - "a second event with the same content fails": that is correct if a unique key refuses the copy.
//   - "the second handler did not start": allow two connections and two events at a time.
//   - "the second handler neither finished nor waited": it waits for a mutex, or the machine is overloaded. Lock rows instead, or run
//     the test again.
//   - "one of them was not processed" or "the events fail in the opposite order": read the log of the service.
//   - "the service sent fewer statements" or "its handler did not run again": a cache has survived a restart. Create caches in start.
//   - "Run does not see the event's transaction": open the database with the Driver and the DSN of the [Service].
//   - "no batch formed": the log of the service says why the store cannot claim a batch. Otherwise, look for middleware that passes
//     one event at a time.
//   - "the second event fails even without a batch": that is correct if a unique key refuses the copy. Give Run two events for
//     different rows.
//   - "their order matters": that is correct if the two events have one ordering key, because they then never share a batch.
//   - "give Run two events in a row whose order matters": that is correct if no order matters, as in a counter.
//   - "SQLite has one writer": two events cannot interleave there, so nothing is left to test.
//
// # Mistakes that Run cannot find
//
//   - A mistake in a branch that the event does not take. Write a test for each kind of event.
//   - A race between events with different content, unless RaceWith names one of them.
//   - A mistake that needs more than two events in a batch, or two batches at once, such as a deadlock over unsorted rows.
//   - A wrong order within a batch that shows only in generated IDs, or in the order of published messages or effects.
//   - A write or an effect that only a failed batch leaves outside of its transaction.
//   - Watermill's Retry inside the middleware, on PostgreSQL or after an error that is not an SQL error.
//   - A goroutine that first uses the handler's context more than 250 ms after the ack, or that works later without that context.
//   - A call to another service that no fake records.
//   - A crash during [idempotency.Call.Do], which leaves the call uncertain.
//   - The loss of state in memory, unless start creates that state and Run gets all the events that share it.
//   - On MySQL, a race while the server stalls. Run assumes that a statement waits for a lock if it is much slower than usual.
//   - On MySQL, a lock or a setting that the handler leaves in its session.
//
// [guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/testing.md
func Run(tb testing.TB, server string, start func(s *Service) *message.Router, events ...*message.Message) {
	tb.Helper()
	if len(events) == 0 {
		tb.Fatal("idempotencytest: Run needs an event")
	}
	p := &proof{
		TB: tb, start: start, events: events, topicOf: make(map[*message.Message]string),
		ignored: make(names), mayDiffer: make(names), quiet: 50 * time.Millisecond,
	}
	var err error
	switch ctx := context.WithoutCancel(tb.Context()); {
	case slices.Contains(sql.Drivers(), server):
		p.db, err = openSQLite(server, tb.TempDir())
	case mysqlAddress.MatchString(server):
		p.db, err = openMySQL(ctx, server)
	default:
		p.db, err = openPostgreSQL(ctx, server)
	}
	p.check(err)
	defer func() { p.check(p.db.close()) }()
	f := p.find()
	// Work that came too late explains other findings, such as an event that changed nothing.
	if f = cmp.Or(p.findLate(), f); f != nil {
		tb.Error(f)
	}
	if len(p.ignored) > 0 {
		tb.Logf("idempotencytest: not compared: %s; they differ without a failure, or MayDiffer names them",
			strings.Join(slices.Sorted(maps.Keys(p.ignored)), ", "))
	}
}

// proof is one call of [Run].
type proof struct {
	testing.TB
	db     database
	start  func(s *Service) *message.Router
	events []*message.Message
	// topicOf has the topics of the events of [Service.RaceWith].
	topicOf map[*message.Message]string
	// ignored has all that is not compared, and mayDiffer the part that the user has named.
	ignored, mayDiffer names
	// quiet is the time without statements after which a service counts as finished.
	quiet time.Duration

	// before has the tables before the first event.
	before content
	// baseline is the first undisturbed run. All others are compared with it.
	baseline          *run
	baselineAt        time.Time
	hasLearnedSeconds bool
	// hasTriedOrder is true once an ordered batch had two events of the user whose order matters.
	hasTriedOrder bool
	// hasLate is true once the context of a handler was used after the handler had returned.
	hasLate atomic.Bool
}

func (p *proof) check(err error) {
	if err != nil {
		p.Helper()
		p.Fatalf("idempotencytest: %v", err)
	}
}

// read returns what is committed.
func (p *proof) read() content {
	p.Helper()
	c, err := p.db.read()
	p.check(err)
	return c
}

// find returns the first broken promise, or nil.
func (p *proof) find() *finding {
	// The first start only migrates the database.
	first := p.startService(newRun())
	first.stop()
	p.check(p.db.save())
	p.before = p.read()

	p.baselineAt = time.Now()
	p.baseline = p.play(disturbance{})
	if f := p.judgeBaseline(); f != nil {
		return f
	}
	if len(first.partners) > 0 && len(p.baseline.sentTo) > 1 {
		return &finding{promise: "RaceWith proves nothing if every handler gets the first event", cause: p.baseline.askForTopic()}
	}
	for _, handler := range slices.Compact(slices.Sorted(slices.Values(p.baseline.leftOut))) {
		p.untried(fmt.Sprintf("handler %q", handler), "Install leaves it out")
	}
	p.logUnprocessed()
	if !slices.ContainsFunc(p.baseline.statements, statement.writesOutside) {
		p.quiet = 3 * time.Millisecond
	}
	again := p.play(disturbance{advancesIDs: true})
	if f := p.judgeRepetition(again); f != nil {
		return f
	}

	if f := p.findCrash(); f != nil {
		return f
	}
	if f := p.findShutdown(); f != nil {
		return f
	}
	for _, kind := range []batchKind{unordered, ordered} {
		if f := p.findBatches(kind); f != nil {
			return f
		}
	}
	if p.db.hasOneWriter() {
		p.untried("two events at once", "SQLite has one writer")
		return nil
	}
	for i := range p.events {
		if f := p.findRace(i); f != nil {
			return f
		}
	}
	for _, partner := range first.partners {
		if f := p.findRaceWith(partner); f != nil {
			return f
		}
	}
	return nil
}

// logUnprocessed names the events that left no claim. The test does not fail, because it may deliver a duplicate or a bad event
// on purpose.
func (p *proof) logUnprocessed() {
	reason := "it was skipped as a duplicate, parked or dead-lettered"
	if errs := p.baseline.allErrors(); len(errs) > 0 {
		reason += fmt.Sprintf("; the errors of all events were %q", errs)
	}
	for i := range p.events {
		if p.baseline.stages[i+1].claims() == p.baseline.stages[i].claims() {
			p.untried(fmt.Sprintf("event %d", i+1), reason)
		}
	}
}

// findCrash ends the process after each statement, and lets each statement fail.
func (p *proof) findCrash() *finding {
	if !slices.ContainsFunc(p.baseline.statements, func(st statement) bool { return st.inEvent }) {
		p.untried("crashes and SQL errors", "Run does not see the event's transaction; open the database with s.Driver and s.DSN")
	}
	for _, st := range p.baseline.crashPoints() {
		for _, trouble := range []trouble{crashAfter, sqlError} {
			r := p.play(disturbance{fault: fault{at: st.point, trouble: trouble}})
			if f := p.judge(r); f != nil {
				return f
			}
			if !slices.ContainsFunc(r.statements, func(st statement) bool { return st.fault == trouble }) {
				p.untried(fmt.Sprintf("a failure at %q", st.short()), notRepeated)
			}
		}
	}
	return nil
}

// findShutdown ends the message's context once for each event and handler.
func (p *proof) findShutdown() *finding {
	for i, key := range p.baseline.handledKeys() {
		r := p.play(disturbance{closesAt: i + 1})
		if f := p.judge(r); f != nil {
			return f
		}
		if len(r.handledKeys()) < r.closesAt {
			p.untried(fmt.Sprintf("a shutdown during event %q", key.EventID), "its handler did not run again")
		}
	}
	return nil
}

// findLate waits for goroutines in a run of its own, because a background job could change the result of another run meanwhile.
func (p *proof) findLate() *finding {
	if !p.hasLate.Load() && p.baseline.reply == acked {
		p.play(disturbance{lateWait: 250 * time.Millisecond})
	}
	if !p.hasLate.Load() {
		return nil
	}
	return &finding{
		promise: "a statement or a message was refused after its handler had returned, so it is lost",
		cause: "the handler's context has outlived it; wait for the goroutine in the handler, or leave the handler out of Install; " +
			"use AfterCommit only for work that may be lost, and with the context that its function gets",
	}
}

const notRepeated = "the service sent fewer statements than in its first run"

// untried logs a scenario that did not happen. The test does not fail, because the service may be correct.
func (p *proof) untried(scenario, reason string) {
	p.Logf("idempotencytest: not tried: %s; %s", scenario, reason)
}

// disturbance is what happens in a run.
type disturbance struct {
	fault fault
	// closesAt is the number of the handled key, from 1, at which the service shuts down.
	closesAt    int
	advancesIDs bool
	lateWait    time.Duration
}

// run is what the outside world sees of all starts of the service, from the first delivery to the last.
type run struct {
	disturbance
	// stages has the tables before the first event and after each. The last stage is also in content.
	stages  []content
	content content
	// remains has the tables after a crash that rolled an event back, and before has them before that event.
	remains, before content
	leftovers       []string
	// statements are those of the first start.
	statements []statement
	// reply answers the last delivery.
	reply      reply
	ackedEarly bool
	// sentTo has the topics on which the events arrive.
	sentTo []string
	// stored has the messages that were in an outbox before a delivery. Only the baseline has them.
	stored []published

	mu            sync.Mutex
	published     []published
	effects       []string
	effectKeys    map[string]bool
	handled       []idempotency.Key
	isUnprotected bool
	leftOut       []string
	// alone has the handled keys that each kind of handler got outside of a batch, and batched has those that were in one.
	alone   map[batchKind][]idempotency.Key
	batched []idempotency.Key
	// kind is that of the [pair], if the run has one.
	kind batchKind
	// returned counts the handlers that returned and the events that a PoisonQueue took.
	returned int
	errors   []string
	// callRequest is the last error with which Call.Once has asked for a call. It is not a failure, so errors does not have it.
	callRequest string
	// refusal is the last error that the middleware has returned. The handler may not have run.
	refusal string
	// ignored is a statement that failed although its handler returned nil. isAborted is true if it aborted the transaction.
	ignored   *statement
	isAborted bool
	// hopeless is closed if the handler keeps failing.
	hopeless chan struct{}
}

type published struct {
	topic, uuid, payload string
	// isEarly is true if the event's transaction was still open.
	isEarly bool
}

func newRun() *run {
	return &run{effectKeys: make(map[string]bool), alone: make(map[batchKind][]idempotency.Key), hopeless: make(chan struct{})}
}

// enter notes that a handler begins. It reports whether the service shuts down at this moment.
func (r *run) enter(key idempotency.Key, isProtected bool, kind batchKind) (closes bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isUnprotected = r.isUnprotected || !isProtected
	if slices.Contains(r.handled, key) {
		return false
	}
	r.handled = append(r.handled, key)
	r.alone[kind] = append(r.alone[kind], key)
	return len(r.handled) == r.closesAt
}

// handledKeys returns the keys for which a handler has begun, in order and each once.
func (r *run) handledKeys() []idempotency.Key {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.handled)
}

func (r *run) crashPoints() []statement {
	return slices.DeleteFunc(slices.Clone(r.statements), func(st statement) bool { return st.point.number == 0 })
}

// leave notes what a handler has returned, and which statement had failed.
func (r *run) leave(err error, failed *statement, isAborted bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.returned++
	switch {
	// The text is compared because a handler may wrap the error with %v.
	case err != nil && strings.Contains(err.Error(), calls.ErrPending.Error()):
		r.callRequest = err.Error()
	case err != nil:
		r.errors = append(r.errors, err.Error())
	case failed == nil:
		return
	default:
		r.ignored, r.isAborted = failed, isAborted
		r.errors = append(r.errors, ignoredError(failed))
	}
	last := r.errors[max(0, len(r.errors)-3):]
	isSame := len(last) == 3 && last[0] == last[1] && last[1] == last[2]
	if (isSame || len(r.errors) >= 20) && !wait.IsClosed(r.hopeless) {
		close(r.hopeless)
	}
}

// hasReturned reports whether a handler has returned, or a PoisonQueue has taken the event.
func (r *run) hasReturned() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.returned > 0
}

const maxDeliveries = 5

// play delivers the events, and again until they are acked.
func (p *proof) play(d disturbance) *run {
	p.check(p.db.restore(d.advancesIDs))
	r := newRun()
	r.disturbance, r.stages = d, []content{p.before}
	s := p.startService(r)
	defer func() { s.stop() }()
	first := s.statements
	for i, event := range p.events {
		first.record(i, d.fault)
		for range maxDeliveries {
			r.reply = s.deliver(event)
			if r.reply == acked {
				r.ackedEarly = r.ackedEarly || s.statements.inEvent() || !r.hasReturned() && len(p.read().parked()) == 0
			}
			if r.reply == crashed {
				s = p.restart(s, i)
				continue
			}
			if r.reply != nacked || d.fault.trouble == none && d.closesAt == 0 {
				break
			}
		}
		s.statements.settle(p.quiet)
		// No redelivery follows a crash after the ack.
		if s.hasCrashed() {
			s = p.restart(s, i)
		}
		r.content = p.read()
		r.stages = append(r.stages, r.content)
		if r.reply != acked {
			break
		}
	}
	r.statements, r.sentTo = first.list(), s.topics()
	r.mu.Lock()
	r.published = append(r.published, r.content.unforwarded()...)
	r.mu.Unlock()
	var err error
	r.leftovers, err = p.db.leftovers()
	p.check(err)
	r.leftovers = append(r.leftovers, s.statements.leftovers()...)
	poll(d.lateWait, p.hasLate.Load)
	return r
}

// restart replaces a service that has crashed while it had an event.
func (p *proof) restart(s *Service, event int) *Service {
	s.stop()
	remains, before := p.read(), p.baseline.stages[event]
	if s.run.remains == nil && remains.claims() == before.claims() {
		s.run.remains, s.run.before = remains, before
	}
	return p.startService(s.run)
}
