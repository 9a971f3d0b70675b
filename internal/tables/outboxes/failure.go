package outboxes

import (
	"context"
	"database/sql"
	"encoding/json"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// An outbox's [Failure] is stored as a row of the audit log. Unlike a row in idempotency_failure,
// it isn't reported as a failed event. This is a storage format:
//
//	event_id       failureKeyPrefix, followed by the outbox's name
//	subscriber_id  empty, so that retention treats the row like an outbox's other entries
//	action         failureAction
//	changed_at     when the failure was last saved
//	changed_by     failureDetails as JSON
//	position       the error and any earlier one, where the manual's erasure statements find them
const (
	failureTable     = "idempotency_change"
	failureKeyPrefix = "idempotency: outbox "
	failureAction    = audit.OutboxFailure
)

const (
	// RefreshInterval is how often a forwarder saves a failure that keeps happening.
	RefreshInterval = 10 * time.Second

	// precedenceTime is how long a saved failure keeps out those that it outranks. It exceeds
	// RefreshInterval plus a forwarder's longest backoff, which is 30 seconds.
	precedenceTime = 45 * time.Second

	// staleAfter leaves time for another failure to be saved after precedenceTime.
	staleAfter = time.Minute

	// MaxOthers limits [Failure.Others], which would have every ordering key during a broker outage.
	MaxOthers = 100

	// maxListedOthers is how many of those [Tables.Failure] returns.
	maxListedOthers = 10
)

// otherFailureText stands in for the error of a message in [Failure.Others].
const otherFailureText = "publishing has failed, but only the earliest failing message's error is saved; " +
	"look in the service's log for this one's"

// Attempt is a failed attempt to publish a message.
type Attempt struct {
	// Number is the message's sequence number in the outbox.
	Number int64

	Error string

	// IsHung is true if the publisher hasn't returned yet.
	IsHung bool `json:"-"`
}

// Outranks reports whether a tells an operator more than a later attempt does. The lowest number
// wins, so that the report holds still while many ordering keys fail. An error also wins over a
// hang, because a publisher that's slow to time out seems to hang before each of its errors.
func (a Attempt) Outranks(later Attempt) bool {
	if a.Number != later.Number {
		return a.Number < later.Number
	}
	return later.IsHung && !a.IsHung
}

// Failure is what forwarders have saved about a message that they can't publish. Its times are on
// the database's clock.
type Failure struct {
	Attempt

	// EarlierError is the message's last error that differed from Error, unless one before that said
	// more about the cause. See [Detail].
	EarlierError string `json:",omitempty"`

	// Others has the numbers of further messages that have failed lately, each of which blocks another
	// ordering key.
	Others []int64 `json:",omitempty"`

	Since    time.Time
	LastSeen time.Time

	rowID  string
	stamp  int64
	readAt time.Time
}

// IsStale reports whether forwarders have stopped saving the failure.
func (f Failure) IsStale() bool {
	return f.age() >= staleAfter
}

// IsOngoing reports whether the failure has outlasted several retries and is still happening.
func (f Failure) IsOngoing() bool {
	return f.LastSeen.Sub(f.Since) >= RefreshInterval && !f.IsStale()
}

// IsEarlierErrorFirst reports whether EarlierError says more about the cause than Error does.
func (f Failure) IsEarlierErrorFirst() bool {
	return f.EarlierError != "" && DetailOf(f.EarlierError) > DetailOf(f.Error)
}

func (f Failure) isAbout(msg Message) bool {
	return msg.Number == f.Number && msg.Stamp == f.stamp
}

// errorFor returns the most telling error if f, which may be nil, is about msg.
func errorFor(msg Message, f *Failure) string {
	switch {
	case f != nil && slices.Contains(f.Others, msg.Number):
		return otherFailureText
	case f == nil || !f.isAbout(msg):
		return ""
	case f.IsEarlierErrorFirst():
		return f.EarlierError
	default:
		return f.Error
	}
}

// yieldsTo reports whether a later attempt should replace the failure.
func (f Failure) yieldsTo(later Attempt) bool {
	switch {
	case f.Attempt == later:
		// One instance's refresh is enough for all of them.
		return f.age() >= RefreshInterval/2
	case f.Outranks(later):
		return f.age() >= precedenceTime
	default:
		return true
	}
}

// errorBefore returns the EarlierError for a later attempt at the same message.
func (f Failure) errorBefore(later Attempt) string {
	hasBetterError := f.IsEarlierErrorFirst() && f.EarlierError != later.Error
	if f.Error == later.Error || hasBetterError {
		return f.EarlierError
	}
	return f.Error
}

func (f Failure) age() time.Duration {
	return f.readAt.Sub(f.LastSeen)
}

// failureDetails holds the parts of a [Failure] that have no column.
type failureDetails struct {
	Number int64 `json:"number"`
	Stamp  int64 `json:"stamp"`
	IsHung bool  `json:"hung,omitempty"`

	// EarlierBytes is the length of the earlier error, which directly follows the latest one.
	EarlierBytes int `json:"earlier_bytes,omitempty"`

	Others []int64 `json:"others,omitempty"`

	// Since is left out of a message's first row, whose changed_at has the same meaning.
	Since time.Time `json:"since,omitzero"`
}

// Failure returns the named outbox's saved failure, and the failed message without its content.
// The message is nil if it has left the outbox, and both are nil if no failure is saved.
func (t *Tables) Failure(ctx context.Context, name string) (*Failure, *Message, error) {
	latest, err := t.latestFailure(ctx, name)
	if err != nil || latest == nil {
		return nil, nil, err
	}

	msg, err := t.Message(ctx, name, latest.Number, NoContent)
	if err != nil {
		return nil, nil, err
	}
	if msg == nil || !latest.isAbout(*msg) {
		return latest, nil, nil
	}

	latest.Others, err = t.stillWaiting(ctx, name, latest.Others)
	return latest, msg, err
}

// stillWaiting returns the first few of the numbers whose messages are in the named outbox.
func (t *Tables) stillWaiting(ctx context.Context, name string, numbers []int64) ([]int64, error) {
	if len(numbers) == 0 {
		return nil, nil
	}
	box, found, err := t.findByName(ctx, name)
	if err != nil || !found {
		return nil, err
	}

	var waiting []int64
	for _, number := range numbers {
		next, err := t.listMessages(ctx, t.tableOf(box), number-1, 1)
		if err != nil {
			return waiting, err
		}
		if len(next) > 0 && next[0].Number == number {
			waiting = append(waiting, number)
		}
		if len(waiting) == maxListedOthers {
			break
		}
	}
	return waiting, nil
}

// latestFailure returns nil if no failure is saved.
func (t *Tables) latestFailure(ctx context.Context, name string) (*Failure, error) {
	query := newFailureStatements(t.tables.Dialect, t.tables.Sharding != nil).list
	log := outbox{schemaPrefix: t.tables.Schema, table: failureTable}

	var saved failureRows
	if err := t.read(ctx, log, query, []any{failureKeyPrefix + name}, saved.scan); err != nil {
		return nil, tables.WrapError("read the latest error for outbox "+name, err)
	}
	if len(saved) == 0 {
		return nil, nil
	}
	return &saved[0], nil
}

// failureRows holds an outbox's saved failures, newest first. There's more than one only if
// instances have saved at the same moment, and the next save replaces them all.
type failureRows []Failure

func (rows *failureRows) scan(row *sql.Rows) error {
	var f Failure
	var encoded []byte
	err := row.Scan(&f.rowID, &encoded, &f.Error, tables.Timestamp{To: &f.LastSeen}, tables.Timestamp{To: &f.readAt})
	if err != nil {
		return err
	}

	// A row that can't be decoded matches no message, so it's ignored and eventually deleted.
	var details failureDetails
	_ = json.Unmarshal(encoded, &details)

	// The text may have been erased.
	if split := len(f.Error) - details.EarlierBytes; split > 0 && split < len(f.Error) {
		f.EarlierError = f.Error[split:]
		f.Error = f.Error[:split]
	}

	// Older releases save passwords too.
	f.Error = HidePasswords(f.Error)
	f.EarlierError = HidePasswords(f.EarlierError)

	f.Number = details.Number
	f.Others = details.Others
	f.stamp = details.Stamp
	f.IsHung = details.IsHung
	f.LastSeen = f.LastSeen.UTC()
	f.Since = details.Since
	if f.Since.IsZero() {
		f.Since = f.LastSeen
	}

	*rows = append(*rows, f)
	return nil
}
