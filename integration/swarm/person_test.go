package swarm

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

// person is on call, and uses the command. Faults spare its connections.
type person struct {
	*process
	// deadLetters counts those that the person has looked at.
	deadLetters int
	// busy is for [person.alone].
	busy sync.Mutex
}

func (r *run) newPerson() *person {
	p := &person{process: r.newProcess("person", 2)}
	r.t.Cleanup(p.close)
	serial := "serial"
	if !r.hasRealClock() {
		serial = "integer"
	}
	for _, statement := range []string{
		"create table effect (n " + serial + " primary key, subject text, run text, payload text, receipt text, line varchar(20), earlier int, failed_run text)",
		"create index effect_line on effect (line)",
		"create table unnamed (subject text)",
		"create table stock (subject text, role text)",
		"create table audit (subject text)",
		"create table notice (subject text)",
		"create table last_step (subject text, run text)",
		"create table scratch (n int)",
		"create table total (id int primary key, n int)",
		"insert into total values (0, 0), (1, 0), (2, 0)",
	} {
		check(p.exec(r.t.Context(), statement))
	}
	if r.has(refusedCommits) {
		check(p.exec(r.t.Context(), "create table deferred (id int references total deferrable initially deferred)"))
	}
	return p
}

// act takes an action in the middle of the storm, mostly on a parked event.
func (p *person) act(action *feature) {
	below := func(n int) int { return p.below(action, n) }
	handler, eventID, number := p.handlers[below(len(p.handlers))], p.events[below(len(p.events))].id, ""
	var group string
	if parked := p.parkedEvents(); len(parked) > 0 && (action != skip || below(2) == 0) {
		e := parked[below(1+below(len(parked)))]
		handler, eventID, number, group = e.SubscriberID, e.EventID, fmt.Sprint("+", e.ID), e.Group
	}
	subject, hasActed := handler+"/"+eventID, false
	switch {
	case action == purge:
		deleted, _ := p.store.Purge(p.t.Context(), handler, retentionPeriod)
		hasActed = deleted > 0
	case action == settle:
		hasActed = p.settleCalls()
	case action == skip:
		hasActed = p.drop(subject, "skip", handler, eventID)
	case number == "":
	case action == discard:
		hasActed = p.drop(subject, "discard-parked", handler, number)
	case action == correct:
		payload, edit := correction, "-"
		if wasUnnamed(eventID) {
			payload = fmt.Sprint(givenPrefix, below(1e9))
		} else if below(2) == 0 {
			edit = "--set-metadata=" + payloadOverride + "=" + correction
		}
		if hasActed = p.commandWith(payload, subject, "correct", handler, number, edit); hasActed {
			p.note(p.name, corrected, subject, payload)
		}
	case below(2) == 0:
		hasActed = p.command(subject, "retry", handler, number)
	case below(2) == 0:
		hasActed = p.command(subject, "retry-group", handler, group)
	default:
		hasActed = p.command("", "retry-all", handler)
	}
	if hasActed {
		p.use(action)
	}
}

// runFirst moves a waiting event to the front of its queue.
func (p *person) runFirst(*feature) {
	waiting := slices.DeleteFunc(p.parkedEvents(), func(e parking.Event) bool { return e.State != parking.Behind })
	if len(waiting) == 0 {
		return
	}
	e := waiting[p.below(runFirst, len(waiting))]
	if p.command(subjectOf(e), "run-first", e.SubscriberID, fmt.Sprint("+", e.ID)) {
		p.note(p.name, ranFirst, subjectOf(e), "")
		p.use(runFirst)
	}
}

func (p *person) drop(subject, command string, args ...string) (hasSucceeded bool) {
	if hasSucceeded = p.command(subject, command, args...); hasSucceeded {
		p.noteDropped(subject)
	}
	return hasSucceeded
}

// noteDropped notes how many effects the event had when a command reported its success.
func (p *person) noteDropped(subject string) {
	p.note(p.name, dropped, subject, p.query("select count(*) from effect where subject = '" + subject + "'")[0][0])
}

// settleCalls looks each uncertain call up at the provider, and reports whether it has settled any.
func (p *person) settleCalls() (hasSettled bool) {
	for _, c := range p.openCalls() {
		switch {
		case c.IsUnderWay:
		case p.saw(charged, c.Key):
			hasSettled = p.command(c.Key, "executed", c.Name, c.Key, strconv.Quote(c.Key)) || hasSettled
		default:
			hasSettled = p.command(c.Key, "not-executed", c.Name, c.Key) || hasSettled
		}
	}
	return hasSettled
}

// repair does what the manual says after a fix. Events that can never succeed are discarded, or stay dead letters.
func (p *person) repair() {
	p.unblockOutbox()
	p.settleCalls()
	for _, e := range p.parkedEvents() {
		subject, number := subjectOf(e), fmt.Sprint("+", e.ID)
		switch {
		case e.State != parking.Stuck:
		case e.EventID == "":
			// All these messages have one error, so the first command discards them all.
			p.command(subject, "discard-group", e.SubscriberID, e.Group)
		case !wasUnnamed(e.EventID) && p.eventOf(subject).age > 0, strings.Contains(e.Error, idempotency.ErrConflict.Error()):
			p.command(subject, "discard-parked", e.SubscriberID, number)
		default:
			p.command(subject, "retry", e.SubscriberID, number)
		}
	}
	for _, letter := range p.all(deadLetter)[p.deadLetters:] {
		p.deadLetters++
		handler, _, _ := strings.Cut(letter.subject, "/")
		switch e := p.eventOf(letter.subject); {
		case e == nil, e.age > 0:
		case len(p.query("select 1 from idempotency_claim where "+subjectColumn+" = '"+letter.subject+"'")) == 0:
			p.note(p.name, replayed, letter.subject, "")
			p.broker.send(handler, e.message(original))
		// The event has committed. Without the replay, the recovery publishes its messages.
		case p.saw(notUploaded, letter.subject) && !e.hasTwin() && p.below(failingMiddleware, 4) > 0:
			p.broker.send(handler, e.message(original))
		}
	}
}

// command reports whether the command has succeeded. It may refuse, because the service goes on meanwhile.
func (p *person) command(subject, name string, args ...string) bool {
	return p.commandWith("", subject, name, args...)
}

func (p *person) commandWith(input, subject, name string, args ...string) bool {
	return errorOf(p.execute(p.t.Context(), input, subject, name, args...)) == nil
}

// execute returns the output of a command, and adds the command to the history.
func (p *person) execute(ctx context.Context, input, subject, name string, args ...string) (string, error) {
	var output strings.Builder
	began := time.Now()
	err := operator.Run(ctx, p.store, append([]string{name, "--yes"}, args...), strings.NewReader(input), &output)
	p.addSpan(entry{actor: p.name, kind: kind("ran " + name), subject: subject, detail: strings.Join(args, " "), err: err}, began, 0)
	return output.String(), err
}

// parkedEvents notes those that wait for a person, because the repair leaves no trace of them.
func (p *person) parkedEvents() []parking.Event {
	events := must(must(parking.TableOf(p.store)).List(p.t.Context(), parking.Query{Limit: 1000}))
	for _, e := range events {
		if subject := subjectOf(e); e.State == parking.Stuck && !p.saw(stuck, subject) {
			p.note(p.name, stuck, subject, e.Error)
		}
	}
	return events
}

func (p *person) openCalls() []idempotency.CallRecord {
	return must(p.store.OpenCalls(p.t.Context(), "", 0, 1000))
}

// subjectColumn is the subject of a row in the library's tables.
const subjectColumn = "concat(subscriber_id, '/', event_id)"

// query returns the committed rows as texts.
func (p *person) query(query string) (all [][]string) {
	rows, err := p.db.QueryContext(p.alive, query)
	check(err)
	defer func() { check(rows.Close()) }()
	for columns := len(must(rows.Columns())); rows.Next(); {
		row, into := make([]string, columns), make([]any, columns)
		for i := range row {
			into[i] = &row[i]
		}
		check(rows.Scan(into...))
		all = append(all, row)
	}
	check(rows.Err())
	return all
}
