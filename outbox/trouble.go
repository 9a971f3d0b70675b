package outbox

import (
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// logAfter is how long trouble lasts before it is logged.
	logAfter = 10 * time.Second
	// The pause between two lines doubles up to maxLogPause, because some errors differ in each try, for example by a port.
	maxLogPause = 5 * time.Minute
)

// troubleLog is shared by the troubles of a forwarder, so that its last line always says why the outbox waits now.
type troubleLog struct {
	logger watermill.LoggerAdapter
	table  string
	// reason is the error of the last line, or empty if that line says that the outbox goes on.
	reason string
}

// trouble is logged if it lasts, when its reason changes, and when it is over.
type trouble struct {
	*troubleLog
	text string
	// since is zero while all is well.
	since time.Time
	// quietUntil is the earliest time for the next line.
	quietUntil time.Time
	// pause is zero until the trouble has been logged.
	pause time.Duration
}

func (t *trouble) note(err error) {
	now := time.Now()
	if t.since.IsZero() {
		t.since, t.quietUntil = now, now.Add(logAfter)
	}
	if now.Before(t.quietUntil) || err.Error() == t.reason {
		return
	}
	t.reason = err.Error()
	t.pause = min(max(2*t.pause, logAfter), maxLogPause)
	t.quietUntil = now.Add(t.pause)

	name := outboxes.FullName(t.table)
	text, fields := t.text, watermill.LogFields{"table": t.table, "outbox": name}
	if m := (messageError{}); errors.As(err, &m) {
		text += fmt.Sprintf(", or if it can never take this message, run: idempotency discard-outbox %s %d", name, m.offset)
		fields["number"] = m.offset
	}
	t.logger.Error("idempotency: "+text, err, fields)
}

func (t *trouble) end() {
	if t.pause > 0 {
		t.reason = ""
		t.logger.Info("idempotency: outbox goes on", watermill.LogFields{"table": t.table, "after": time.Since(t.since).Round(time.Second)})
	}
	t.since, t.pause = time.Time{}, 0
}

// messageError lets the log name a message by its offset, which operators know as its number.
type messageError struct {
	offset int64
	error
}

func (e messageError) Unwrap() error { return e.error }
