package outbox

import (
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// logAfter is how long a problem has to last before it's logged.
	logAfter = 10 * time.Second

	// maxLogInterval caps the time between log lines, which doubles after each one. Skipping
	// repeated errors isn't enough, because some differ on every attempt, for example by a port
	// number.
	maxLogInterval = 5 * time.Minute

	// otherMessageMemory is how long one message's error is logged along with those of others, since
	// that message may have left the outbox. It outlasts a backoff and a circuit breaker's pause.
	otherMessageMemory = 2 * time.Minute
)

// Each of these log lines describes a problem and its fix. If a particular message has failed,
// writeFailure continues the sentence with the command that discards it.
const (
	databaseFailureText = "outbox cannot use its table, so this instance isn't forwarding messages; " +
		"fix the logged database error, such as an outage or a revoked privilege; nothing is lost"

	delayedFailureText = "outbox cannot use its table of delayed messages, so those messages will be sent late; " +
		"fix the logged database error"

	rejectedDelayText = "the outbox table rejects some delayed messages, " +
		"so later messages are being sent ahead of them; " +
		"change the outbox table to accept the rejected messages, " +
		"or delete them from the delayed messages table; " +
		"the logged error names their rows, so save a copy with SELECT before you delete them"

	sequentialFailureText = "outbox cannot publish its next message, " +
		"and later messages on every topic will be blocked until that message is sent; " +
		"fix the problem in the logged error (see docs/guides/operate.md#stuck-outboxes)"

	keyedFailureText = "outbox cannot publish a message, " +
		"and later messages with the same ordering key will be blocked until that message is sent; " +
		"fix the problem in the logged error (see docs/guides/operate.md#stuck-outboxes)"
)

// failureLog is where a forwarder's failure trackers write. They share it so that the latest log
// line always gives the current reason for a stall, even if the database and the broker fail in
// turn.
type failureLog struct {
	logger watermill.LoggerAdapter
	table  string

	// lastErrors has the errors in the latest log line, and is empty if that line reported a recovery.
	lastErrors string
}

// writeFailure logs the error that says the most about the cause, with the other one in a field.
func (l *failureLog) writeFailure(text string, recent recentErrors) {
	l.lastErrors = recent.text()

	name := outboxes.FullName(l.table)
	fields := watermill.LogFields{"table": l.table, "outbox": name}

	first := recent.last
	if recent.isEarlierFirst() {
		first = recent.earlier
		fields["last_error"] = fault.TrimPrefixes(recent.last.err.Error())
	} else if recent.earlier.err != nil {
		fields["earlier_error"] = fault.TrimPrefixes(recent.earlier.err.Error())
	}

	if first.offset != 0 {
		text += ", or if the message can't be sent as it is, correct it (see idempotency help correct-outbox) " +
			"or let later messages overtake it with: " + cmdline.Format("set-aside", name, strconv.FormatInt(first.offset, 10))
		fields["number"] = first.offset
	}

	l.logger.Error("idempotency: "+text, first.err, fields)
}

func (l *failureLog) writeRecovery(after time.Duration) {
	l.lastErrors = ""
	l.logger.Info("idempotency: outbox has recovered from an earlier failure", watermill.LogFields{
		"table": l.table,
		"after": after.Round(time.Second),
	})
}

// failureTracker reports the failures of one dependency, the database or the broker, without
// flooding the log. It logs when failures have lasted for logAfter, when the error changes, and on
// recovery. It isn't safe for concurrent use.
type failureTracker struct {
	log *failureLog

	// text is the line to log, such as databaseFailureText.
	text string

	// reporter is only set for the broker's failures.
	reporter *failureReporter

	// failingSince is zero while the dependency is healthy.
	failingSince time.Time

	recent recentErrors

	// nextLogAt is the earliest time for the next log line, unless that line has more detail than
	// loggedDetail, which is the most that any line about the current failures has had.
	nextLogAt    time.Time
	loggedDetail outboxes.Detail

	// logInterval is zero until the current failures have been logged.
	logInterval time.Duration
}

// record notes a failure, and logs it if a log line is due.
func (t *failureTracker) record(err error) {
	if t.reporter != nil {
		t.reporter.note(err)
	}

	now := time.Now()
	if !t.isFailing() {
		t.failingSince = now
		t.nextLogAt = now.Add(logAfter)
	}

	t.recent.add(err, now)

	isDue := !now.Before(t.nextLogAt) && t.recent.text() != t.log.lastErrors
	explainsEarlierLines := t.logInterval > 0 && t.recent.detail() > t.loggedDetail
	if !isDue && !explainsEarlierLines {
		return
	}

	t.logInterval = min(max(2*t.logInterval, logAfter), maxLogInterval)
	t.nextLogAt = now.Add(t.logInterval)
	t.loggedDetail = max(t.loggedDetail, t.recent.detail())
	t.log.writeFailure(t.text, t.recent)
}

// resolve marks the dependency as healthy, and logs the recovery if a failure was logged.
func (t *failureTracker) resolve() {
	if t.reporter != nil && t.isFailing() {
		t.reporter.forget()
	}
	if t.logInterval > 0 {
		t.log.writeRecovery(time.Since(t.failingSince))
	}

	t.failingSince = time.Time{}
	t.recent = recentErrors{}
	t.loggedDetail = outboxes.DetailHung
	t.logInterval = 0
}

func (t *failureTracker) isFailing() bool {
	return !t.failingSince.IsZero()
}

// recentErrors holds the errors for a log line. Lines are rare, so the last error alone would often
// be a mere symptom. See [outboxes.Detail].
type recentErrors struct {
	last seenError

	// earlier is the most detailed error that differs from last, or the latest of several. Its err is
	// nil if there's none.
	earlier seenError
}

func (r *recentErrors) add(err error, now time.Time) {
	next := newSeenError(err, now)
	previous := r.last
	r.last = next

	if !r.earlier.addsTo(next) {
		r.earlier = seenError{}
	}
	if previous.addsTo(next) && previous.detail >= r.earlier.detail {
		r.earlier = previous
	}
}

func (r *recentErrors) isEarlierFirst() bool {
	return r.earlier.detail > r.last.detail
}

func (r *recentErrors) detail() outboxes.Detail {
	return max(r.last.detail, r.earlier.detail)
}

func (r *recentErrors) text() string {
	return fmt.Sprintln(r.last.err, r.earlier.err)
}

type seenError struct {
	err    error
	seenAt time.Time
	detail outboxes.Detail

	// offset is zero unless err is a [messageError].
	offset int64

	// problem is the same for all of a topic's messages that fail in the same way.
	problem string
}

func newSeenError(err error, now time.Time) seenError {
	seen := seenError{err: err, seenAt: now, detail: outboxes.DetailOf(err.Error())}
	if errors.Is(err, errAllSendersHang) {
		seen.detail = outboxes.DetailHung
	}

	if msgErr, ok := errors.AsType[messageError](err); ok {
		seen.offset = msgErr.offset
	}

	// The outer errors often name the message.
	innermost := err
	for errors.Unwrap(innermost) != nil {
		innermost = errors.Unwrap(innermost)
	}
	seen.problem = topicOf(err) + ": " + innermost.Error()
	return seen
}

// addsTo reports whether e is worth logging along with a later error.
func (e seenError) addsTo(later seenError) bool {
	isOutdated := e.offset != later.offset && later.seenAt.Sub(e.seenAt) > otherMessageMemory
	return e.err != nil && e.problem != later.problem && !isOutdated
}

// messageError attaches a message's offset to an error, so that the log and the
// [failureReporter] can tell the operator which message has failed.
type messageError struct {
	offset int64
	err    error
}

func (e messageError) Error() string {
	return e.err.Error()
}

func (e messageError) Unwrap() error {
	return e.err
}
