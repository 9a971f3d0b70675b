package idempotencytest

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// finding is a broken promise.
type finding struct {
	promise string
	rows    []difference
	// cause ends with the fix.
	cause string
}

func (f *finding) String() string {
	var b strings.Builder
	b.WriteString(f.promise)
	for _, d := range f.rows {
		b.WriteString(d.String())
	}
	fmt.Fprintf(&b, "\n    cause: %s", f.cause)
	return b.String()
}

const (
	// Run cannot see the memory of a service, so these causes are conditions.
	countCure = "if a count or other state in memory decides the result, keep it in a table that the handler's transaction writes, " +
		"because AfterCommit does not save it from a crash; if it decides a call, publish a message, and call from that message's handler"
	orMemory = nextCause + countCure
	memory   = "the result was different the second time; a crash loses memory, and a rollback does not undo it; " + countCure + nextCause +
		`if a throttle or a "seen" mark only saves work, set it in idempotency.AfterCommit, or keep it in a table` + nextCause +
		"if the handler decides by what it did in another service, keep that state in a table"
	nextCause   = "\n       or: "
	publishCure = "publish through outbox.OpenPublisher and give the message the handler's context, or return the message from the handler"
)

// judgeBaseline judges the first run. A test proves nothing if the service does not process the event by itself.
func (p *proof) judgeBaseline() *finding {
	r := p.baseline
	why := r.lastError()
	if len(r.sentTo) > 1 {
		why += "; " + r.askForTopic()
	}
	if r.callRequest != "" && len(r.effects) > 0 {
		why += nextCause + "Call.Once runs the handler again after a rollback; " + countCure
	}
	switch {
	case r.reply == unsent:
		return &finding{promise: "the event is never processed", cause: "no handler subscribes to its topic; use Service.Broker, and check Service.Topic"}
	case r.reply != acked:
		return &finding{promise: "the event is never processed", cause: why}
	case r.content.claims() == p.before.claims() && len(r.content.parked()) > 0:
		return &finding{promise: "the event was parked instead of processed", cause: why}
	case len(r.leftOut) > 0 && !r.hasReturned():
		return &finding{promise: "the event was acked without a claim", cause: "Install leaves out each handler that got it; add one, or check Service.Topic"}
	case r.ackedEarly:
		return &finding{promise: "the event was acked before the commit, so a crash loses it", cause: "a middleware acks it, such as InstantAck; let only the router ack"}
	case r.isUnprotected:
		return &finding{promise: "the event was acked without a claim", cause: "the middleware is not on this handler; call its Install before router.Run"}
	case r.content.claims() == p.before.claims():
		return &finding{promise: "the event was acked without a claim", cause: why}
	}
	for _, st := range r.statements {
		if st.inHandler && st.endedEvent {
			return &finding{promise: "the handler ended the event's transaction", cause: fmt.Sprintf("%q; return nil to commit or an error to roll back", st.short())}
		}
	}
	switch {
	case len(r.published)+len(r.effects)+len(names{}.differ(p.before, r.content)) == 0:
		return &finding{promise: "the event changed nothing, so this test proves nothing", cause: "the handler does not know this event; deliver one that it processes"}
	case len(r.leftovers) > 0:
		return &finding{promise: "after the commit, " + r.leftovers[0], cause: "it belongs to the connection, and the next event there meets it; let it end with the transaction"}
	}
	for _, msg := range r.published {
		if msg.isEarly && !slices.ContainsFunc(r.stored, func(other published) bool { return other.uuid == msg.uuid }) {
			return &finding{
				promise: fmt.Sprintf("a message was published to %q before the commit", msg.topic),
				cause:   "it can overtake the handler's writes, and a rollback does not undo it; " + publishCure,
			}
		}
	}
	return nil
}

// judgeRepetition compares two undisturbed runs, to find out what differs by itself.
func (p *proof) judgeRepetition(again *run) *finding {
	if column, from, to := p.ignored.counted(p.baseline.content, again.content); column != "" {
		// A third run distinguishes a counter from random numbers, which do not grow evenly.
		third := p.play(disturbance{})
		if _, _, next := p.ignored.counted(again.content, third.content); next-to == to-from {
			return &finding{
				promise: fmt.Sprintf("%s was %d, %d and then %d, and the database does not count it", column, from, to, next),
				cause:   "a variable of the process counts it, and each instance has its own; use a sequence",
			}
		}
	}
	const differs = "the same event left something else after a new start"
	// A column that the second run did not write at all must not pass for a random one.
	for _, d := range p.ignored.differ(p.baseline.content, again.content) {
		if again.content[d.table].rows == p.before[d.table].rows && len(again.crashPoints()) < len(p.baseline.crashPoints()) {
			return &finding{promise: differs, rows: []difference{d}, cause: "reset all state outside the database in start; " + p.cause(again, []difference{d})}
		}
	}
	p.ignored.learn(p.baseline.content, again.content)
	p.ignored.learnPayloads(p.baseline, again)
	if rows := p.ignored.differ(p.baseline.content, again.content); len(rows) > 0 {
		return &finding{promise: differs, rows: rows, cause: p.cause(again, rows)}
	}
	return nil
}

// judge compares a disturbed run with the undisturbed one.
func (p *proof) judge(r *run) *finding {
	f := p.compare(r)
	if f != nil && len(f.rows) > 0 && !p.hasLearnedSeconds {
		// Times in whole seconds were the same in the first two runs.
		p.hasLearnedSeconds = true
		awaitNextSecond(p.baselineAt)
		p.ignored.learn(p.baseline.content, p.play(disturbance{}).content)
		f = p.compare(r)
	}
	if f != nil {
		return f
	}
	return p.judgePayloads(r)
}

// awaitNextSecond returns when a time in whole seconds differs from t.
func awaitNextSecond(t time.Time) {
	time.Sleep(time.Until(t.Add(1100 * time.Millisecond))) //nolint:forbidigo // The clock itself must advance.
}

func (p *proof) compare(r *run) *finding {
	if r.reply != acked {
		return &finding{
			promise: "after one failure, the event is never processed",
			cause:   r.lastError() + "; if a failed attempt leaves something outside the transaction, move that inside" + orMemory,
		}
	}
	if r.content.claims() < p.baseline.content.claims() {
		if len(r.content.parked()) > len(p.baseline.content.parked()) {
			return &finding{promise: "after one failure, the event was parked instead of processed", cause: r.lastError() + orMemory}
		}
		return &finding{promise: "after one failure, the event was acked without a claim, so it is lost", cause: r.lastError() + orMemory}
	}
	if r.remains != nil {
		if rows := p.ignored.differ(r.before, r.remains); len(rows) > 0 {
			return &finding{promise: "the transaction was rolled back, and this remains", rows: rows, cause: p.cause(r, rows)}
		}
	}
	if rows := p.ignored.differ(p.baseline.content, r.content); len(rows) > 0 {
		return &finding{promise: "after one failure, the tables differ from those of an undisturbed run", rows: rows, cause: p.cause(r, rows)}
	}
	if r.isAborted {
		return &finding{promise: "the handler returned nil although its transaction had failed", cause: ignoredError(r.ignored)}
	}
	if want, got := topics(p.baseline.published), topics(r.published); !slices.Equal(want, got) {
		return &finding{
			promise: fmt.Sprintf("after one failure, the messages went to %q instead of %q", got, want),
			cause:   p.causeOfSent(r, len(got) < len(want), publishCure),
		}
	}
	if want, got := p.baseline.effects, r.effects; !slices.Equal(want, got) {
		cause := p.causeOfSent(r, len(got) < len(want), "make the call with Call.Once")
		switch {
		case len(got) > len(want):
			cause = "if the handler makes the call itself, a retry repeats it, and a mark in a row rolls back; make the call with Call.Once, " +
				"or give the service an idempotency key that is the same for each delivery; " +
				"to keep a mark, leave the handler out of Install, or write the mark on the real pool, except on SQLite" + orMemory
		case len(got) == len(want):
			cause = "if the text for s.Effect has a time, a random value or a generated ID, leave that out" + nextCause + cause
		}
		return &finding{promise: fmt.Sprintf("after one failure, the effects were %q instead of %q", got, want), cause: cause}
	}
	return nil
}

// causeOfSent explains messages or effects that differ. A crash at the commit loses both later work and memory, and the two look alike.
func (p *proof) causeOfSent(r *run, isLost bool, cure string) string {
	if isLost && r.fault.trouble == crashAfter && r.fault.at.inEvent && r.fault.at.isCommit {
		return "the process died right after a commit; if the service sends it after the commit, as in AfterCommit, " + cure + orMemory
	}
	return p.cause(r, nil)
}

// lastError explains why an event is not processed.
func (r *run) lastError() string {
	for _, st := range r.statements {
		if st.err != "" && st.fault == none && st.writesOutside() {
			return fmt.Sprintf("%q failed with %q; it %s", st.short(), st.err, outside)
		}
	}
	errs := r.allErrors()
	if len(errs) == 0 && r.reply == noReply && r.callRequest != "" {
		return "the handler used Call.Once, and the event did not finish in " + patience.String() +
			"; if Do fails or blocks, let the fake answer; if Do runs SQL, let the fake replace that as well; " +
			"if the operation key changes in each run, take it from the message; see the log of the service"
	}
	if len(errs) == 0 {
		return cmp.Or(r.refusal, "the handler returned no error; see the log of the service")
	}
	return errs[len(errs)-1]
}

// allErrors returns the errors of parked events and then those of handlers, which say more about a statement that failed.
func (r *run) allErrors() []string {
	return slices.Compact(slices.Concat(r.content.parked(), r.errors))
}

func (r *run) askForTopic() string {
	return fmt.Sprintf("the event was sent to all of the topics %q, so set s.Topic to its own", r.sentTo)
}

const outside = "ran outside the event's transaction; use the transaction that the handler is given"

func ignoredError(st *statement) string {
	reason := ""
	if st.err != "" && st.fault == none {
		reason = fmt.Sprintf(" with %q", st.err)
	}
	return fmt.Sprintf("%q failed%s, and the handler ignored the error; return it, or run the statement in a savepoint", st.short(), reason)
}

// topics returns the topic of each different message.
func topics(messages []published) (topics []string) {
	for _, msg := range distinct(messages) {
		topics = append(topics, msg.topic)
	}
	slices.Sort(topics)
	return topics
}

// distinct leaves out repeats, because consumers skip them.
func distinct(messages []published) (first []published) {
	seen := make(map[string]bool)
	for _, msg := range messages {
		if id := msg.topic + " " + msg.uuid; !seen[id] {
			seen[id] = true
			first = append(first, msg)
		}
	}
	return first
}

// cause finds the statement that wrote to the tables without the protection of the claim.
func (p *proof) cause(r *run, rows []difference) string {
	if r.closesAt > 0 {
		return "the handler's context ended; if the handler then returns nil, return the context's error" + orMemory
	}
	if r.ignored != nil {
		// The handler may expect the error, and have a savepoint already.
		return ignoredError(r.ignored) + orMemory
	}
	for _, st := range slices.Concat(p.baseline.statements, r.statements) {
		if !st.writesOutside() || !slices.ContainsFunc(rows, func(d difference) bool { return st.mentions(d.table) }) {
			continue
		}
		if st.inHandler && len(p.baseline.effects) > 0 {
			return fmt.Sprintf("%q %s; if it is a mark before a call, the call happens at most once, so a crash can lose it", st.short(), outside)
		}
		if st.inHandler {
			return fmt.Sprintf("%q %s", st.short(), outside)
		}
		return fmt.Sprintf("%q ran after the commit, and a crash before it loses it; use the handler's transaction, and wait for goroutines in the handler", st.short())
	}
	return memory
}

// short returns the text for a finding.
func (s statement) short() string {
	const limit = 100
	switch {
	case commitSQL.MatchString(s.text):
		return "COMMIT"
	case len(s.text) <= limit:
		return s.text
	}
	return strings.ToValidUTF8(s.text[:limit-3], "") + "..."
}
