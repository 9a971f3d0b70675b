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

// Run checks that your service applies each event exactly once despite crashes, SQL errors, shutdowns and concurrent
// events. It delivers the events normally, then again for each failure scenario, and fails the test if the tables,
// published messages or recorded effects differ.
//
// server is one of:
//
//   - A PostgreSQL connection string, such as "postgres://postgres:secret@localhost".
//   - A MySQL or MariaDB DSN, such as "root:secret@tcp(localhost:3306)/". The test must import
//     github.com/go-sql-driver/mysql.
//   - A SQLite driver name, such as "sqlite".
//
// The database role must be able to create databases. Run prefixes their names with "idempotencytest_" and leaves them
// on the server for later tests.
//
// start should migrate the database and return your router without running it. Run calls start on every restart, always
// with the same database. Each scenario begins with the rows left by the first call, so insert fixtures only once, for
// example with a [sync.Once].
//
// A scenario that Run can't set up doesn't fail the test, so check the output of go test -v for "not tried". The
// [crash test reference] explains those lines and lists the bugs Run can't find. For a full example, see the
// [testing guide].
//
// [crash test reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/testing.md
// [testing guide]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/guides/testing.md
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
