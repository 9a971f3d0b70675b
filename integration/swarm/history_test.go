package swarm

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
)

// kind says what has happened. The rules read these kinds, and all others are only for the reader of a failure.
type kind string

const (
	received       kind = "receives"
	started        kind = "handler started"
	startedLate    kind = "handler started for a lost message"
	gotAnswer      kind = "handler has the answer of its call"
	spoilt         kind = "handler failed"
	processed      kind = "processed"
	duplicate      kind = "duplicate"
	retried        kind = "retried"
	failed         kind = "failed"
	ranAfterCommit kind = "AfterCommit ran"
	startedAgain   kind = "handler started again"
	returned       kind = "returned message published"
	forwarded      kind = "outbox message published"
	delayed        kind = "delayed message published"
	early          kind = "delayed message is early by"
	audited        kind = "left-out handler published"
	notified       kind = "follower's message published"
	finished       kind = "message of the last step published"
	hidError       kind = "handler hides the end of its context"
	outlasted      kind = "handler finishes after its Timeout"
	wroteLate      kind = "handler's goroutine has written"
	refusedLate    kind = "handler's goroutine is refused"
	lostWrite      kind = "handler swallows a failed write"
	deadLetter     kind = "dead letter published"
	refused        kind = "returned message not published"
	unstamped      kind = "message lacks its ordering key or event ID"
	garbled        kind = "message arrived changed"
	ackLost        kind = "ack lost"
	shown          kind = "flaw shows"
	notUploaded    kind = "other middleware failed"
	miscounted     kind = "parking counts too many"
	sentWithoutID  kind = "message without an ID sent"
	logged         kind = "logs"
	shutsDown      kind = "shuts down"
	// These kinds are about the Shutdown of an outbox.Publisher. They have the name of the instance as their subject.
	hasShutDown    kind = "has shut its outbox down"
	leavesMessages kind = "logs that messages stay"
	// answered lasts while an instance has the message. Its detail is "ack" or "nack".
	answered kind = "router answered with"
	// acked is what the broker sees of an ack, even if the message never reached the router. It lasts from the delivery on.
	acked kind = "acks"
	// disconnected has the name of an instance as its subject.
	disconnected kind = "lost its broker"

	// calledBack has the callback's own run as its detail, and the cause that the callback received as its error.
	calledBack kind = "OnFinalFailure callback started"

	// These faults can excuse the events that they strike. A cut has the event or the payment that its connection served as its subject.
	cut     kind = "lost its connection"
	crashed kind = "crashes"
	outage  kind = "database is down"
	stall   kind = "connection stalls"
	hung    kind = "handler has hung"

	// These kinds have a payment as their subject.
	charged    kind = "charged"
	unanswered kind = "call got no answer"
	notFound   kind = "Find is asked before any charge"
	// requested is a run of Do or Find, and measured is its report to the observer. Each has
	// the function and its outcome as its detail.
	requested kind = "provider has handled the request"
	measured  kind = "observer learns of the request"
	// asked is a run of the handler to which Once has given no answer. Its detail is the subject of the event.
	asked kind = "handler asks for the call"

	stuck     kind = "person sees it stuck"
	dropped   kind = "person has discarded or skipped"
	corrected kind = "person has corrected"
	ranFirst  kind = "person has moved it to the front"
	replayed  kind = "person replays the dead letter"
	seenAside kind = "person sees its message set aside"
	// paused lasts from the command pause until the resume. Its detail is the handler.
	paused       kind = "person has paused and resumed"
	ranInPause   kind = "ran although the handler had stopped"
	misdiscarded kind = "discard-key is wrong about it"
)

// anyConnection is the subject of a further entry for each cut, whomever its connection has served.
const anyConnection = "pool"

// anyLease is the subject of a cut whose connection has taken parked events for their retries.
const anyLease = "lease"

// andParked is the detail of an outcome after which the event is in the table.
const andParked = "and parked"

// byCallback is the detail of a commit that the observer got as Failed, because it was an OnFinalFailure callback's.
const byCallback = "by its callback"

// entry is something that has happened outside the database.
type entry struct {
	// number is the place in the history, because simulated time stands still between many entries.
	number int
	// The entry was added at a time between from and until. They differ if it stands for something that lasts.
	at, from, until time.Duration
	actor           string
	kind            kind
	// subject is mostly a handler and an event ID, as in "ship/e07". It is empty if the entry concerns all events.
	subject string
	// detail is the number of the handler's run if the entry stems from one.
	detail string
	// role differs between the messages of one run.
	role string
	// transaction is the same for all the runs in one batch. It's the batch's first run.
	transaction string
	err         error
}

func (e entry) overlaps(other entry) bool { return e.from <= other.until && other.from <= e.until }

func (e entry) blames(cause error) bool {
	return errors.Is(e.err, cause) || strings.Contains(e.detail, cause.Error())
}

func (e entry) String() string {
	text := fmt.Sprintf("%9.3f %-7s %-9s %s %s %s", e.at.Seconds(), e.actor, e.subject, e.kind, e.detail, e.role)
	if e.err != nil {
		text += fmt.Sprintf(" %.300q", e.err)
	}
	return text
}

// history is safe for concurrent use.
type history struct {
	began time.Time
	// out gets each entry at once, so that a panic or a hang loses none.
	out io.Writer

	mu        sync.Mutex
	entries   []entry
	bySubject map[string][]entry
}

func (h *history) add(e entry) { h.addSpan(e, time.Now(), 0) }

// addSpan adds something that began at from, and goes on for the time that is left.
func (h *history) addSpan(e entry, from time.Time, left time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	e.number, e.at = len(h.entries), time.Since(h.began)
	e.from, e.until = from.Sub(h.began), e.at+left
	h.entries, h.bySubject[e.subject] = append(h.entries, e), append(h.bySubject[e.subject], e)
	_, _ = fmt.Fprintln(h.out, e)
}

func (h *history) note(actor string, k kind, subject, detail string) {
	h.add(entry{actor: actor, kind: k, subject: subject, detail: detail})
}

// find returns the entries of one kind and subject.
func (h *history) find(k kind, subject string) []entry {
	h.mu.Lock()
	defer h.mu.Unlock()
	return ofKind(k, h.bySubject[subject])
}

func (h *history) saw(k kind, subject string) bool { return len(h.find(k, subject)) > 0 }

// about returns the entries of one subject.
func (h *history) about(subject string) []entry {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.bySubject[subject])
}

// aboutAfter returns the entries of a subject that the actor of first has added after it.
func (h *history) aboutAfter(subject string, first entry) []entry {
	return slices.DeleteFunc(h.about(subject), func(e entry) bool { return e.actor != first.actor || e.number <= first.number })
}

// all returns the entries of one kind.
func (h *history) all(k kind) []entry {
	h.mu.Lock()
	defer h.mu.Unlock()
	return ofKind(k, h.entries)
}

func ofKind(k kind, entries []entry) (found []entry) {
	for _, e := range entries {
		if e.kind == k {
			found = append(found, e)
		}
	}
	return found
}

// story returns the entries of the subjects, each after the last few that concern all. It leaves out the middle of a long history.
func (h *history) story(subjects ...string) string {
	const before, half = 3, 60
	h.mu.Lock()
	defer h.mu.Unlock()
	var lines, general []string
	for _, e := range h.entries {
		if e.subject == "" || e.subject == e.actor {
			general = append(general, e.String())
		} else if slices.Contains(subjects, e.subject) {
			lines, general = append(append(lines, general[max(0, len(general)-before):]...), e.String()), nil
		}
	}
	if lines = append(lines, general...); len(lines) > 2*half {
		lines = slices.Concat(lines[:half], []string{"..."}, lines[len(lines)-half:])
	}
	return strings.Join(lines, "\n")
}

// logger adds the errors that an instance logs to the history, and the line about messages that its Shutdown leaves.
type logger struct {
	watermill.NopLogger
	history *history
	actor   string
	fields  watermill.LogFields
}

func (l logger) Error(text string, err error, fields watermill.LogFields) {
	subject := ""
	if fields = l.fields.Add(fields); fields["event_id"] != nil {
		subject = fmt.Sprint(fields["subscriber"], "/", fields["event_id"])
	}
	l.history.add(entry{actor: l.actor, kind: logged, subject: subject, detail: text, err: err})
}

func (l logger) Info(text string, _ watermill.LogFields) {
	if strings.Contains(text, "stay in the outbox") {
		l.history.note(l.actor, leavesMessages, l.actor, text)
	}
}

func (l logger) With(fields watermill.LogFields) watermill.LoggerAdapter {
	l.fields = l.fields.Add(fields)
	return l
}
