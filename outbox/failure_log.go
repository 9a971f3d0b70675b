package outbox

import (
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// logAfter is how long a problem has to last before it's logged.
	logAfter = 10 * time.Second

	// maxLogInterval caps the time between log lines, which doubles after each one. Skipping
	// repeated errors isn't enough, because some differ on every attempt, for example by a port
	// number.
	maxLogInterval = 5 * time.Minute
)

// Each of these log lines describes a problem and its fix. If a particular message has failed,
// writeFailure continues the sentence with the command that discards it.
const (
	databaseFailureText = "outbox cannot use its table, so this instance isn't forwarding messages; " +
		"fix the logged database error"

	delayedFailureText = "outbox cannot use its table of delayed messages, so those messages will be sent late; " +
		"fix the logged database error"

	rejectedDelayText = "the outbox table rejects some delayed messages, " +
		"so later messages are being sent ahead of them; " +
		"change the outbox table to accept the rejected messages, " +
		"or delete them from the delayed messages table (see docs/reference/outbox.md#rejected-delayed-messages)"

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

	// lastError is the error in the latest log line, or empty if that line reported a recovery.
	lastError string
}

func (l *failureLog) writeFailure(text string, err error) {
	l.lastError = err.Error()

	name := outboxes.FullName(l.table)
	fields := watermill.LogFields{"table": l.table, "outbox": name}

	var msgErr messageError
	if errors.As(err, &msgErr) {
		text += fmt.Sprintf(", or if the message can never be sent, discard it with: idempotency discard-outbox %s %d",
			name, msgErr.offset)
		fields["number"] = msgErr.offset
	}

	l.logger.Error("idempotency: "+text, err, fields)
}

func (l *failureLog) writeRecovery(after time.Duration) {
	l.lastError = ""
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

	// nextLogAt is the earliest time for the next log line.
	nextLogAt time.Time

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

	if now.Before(t.nextLogAt) || err.Error() == t.log.lastError {
		return
	}

	t.logInterval = min(max(2*t.logInterval, logAfter), maxLogInterval)
	t.nextLogAt = now.Add(t.logInterval)
	t.log.writeFailure(t.text, err)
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
	t.logInterval = 0
}

func (t *failureTracker) isFailing() bool {
	return !t.failingSince.IsZero()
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
