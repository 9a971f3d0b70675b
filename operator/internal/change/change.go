// Package change takes an operator's change from request to audit record. It's the only part of the
// web UI and the CLI that can write.
//
// [Change] describes the steps, and [Actions] lists the kinds of change. The bulk changes that only
// the CLI offers have their own types: [ClaimRange], [FailedClaims], [OldCalls] and
// [TopicChange].
package change

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	changeTimeout = 10 * time.Second

	// bulkChangeTimeout allows for a group of 100,000 events.
	bulkChangeTimeout = 10 * time.Minute
)

var (
	// ErrRefused is wrapped by the errors that reject a change, as opposed to a database
	// failure. Nothing was changed, and the message tells the user what to do instead.
	ErrRefused = parked.ErrDeclined

	// ErrStale means that the target has changed since the user looked at it.
	ErrStale = parked.ErrChanged

	// ErrNothingToChange means that the target doesn't exist.
	ErrNothingToChange = fmt.Errorf("%w: that item wasn't found; someone else may have already dealt with it",
		ErrRefused)

	errCannotClaim = fmt.Errorf("%w: this store can't write claims; "+
		"if it wraps another store, give it an Unwrap method", ErrRefused)
)

// ErrBadAnswer makes the web UI show its form again. It begins a sentence that
// [Change.checkConfirmation] completes.
var ErrBadAnswer = fmt.Errorf("%w, because the response", ErrRefused)

// Store is the same as operator.Store.
type Store interface {
	idempotency.Operator
	DeleteProduced(ctx context.Context, keys []idempotency.Key) error
}

// Writer holds the store that changes are made to. Only this package can get at the store, so a
// front end can write only by executing a change that it has prepared.
type Writer struct {
	// Privacy applies to what [Prepare] loads.
	Privacy backend.Privacy

	store Store
}

// NewWriter returns a [Writer] for store.
func NewWriter(store Store) Writer {
	return Writer{store: store}
}

// Request is what the user asked for, from a command line or an HTTP request.
type Request struct {
	// ActionName is a key in [Actions].
	ActionName string

	// Owner is what the target belongs to: a subscriber ID, or the name of a call or an outbox.
	Owner string

	// ID identifies the target within Owner. Its meaning depends on the action's [targetKind].
	ID string

	// Answer is the response that the user entered for a call. The web UI also uses it for a
	// corrected payload.
	Answer string

	// Edits is true if the user wants to correct a message as they resend it.
	Edits bool
}

// IsCorrection reports whether the prepared change has a [Correction] for the caller to fill in.
func (r Request) IsCorrection() bool {
	return r.ActionName == CorrectName || r.ActionName == CorrectOutboxName || r.ActionName == ResendName && r.Edits
}

// claimKey returns the key of the event that a request names.
func (r Request) claimKey() idempotency.Key {
	return idempotency.Key{SubscriberID: r.Owner, EventID: r.ID}
}

// Change is one use of an action. The CLI and the web UI both take it through the same steps:
//
//  1. [Prepare] loads the target, which is shown to the user along with a question.
//  2. The user confirms. The confirmation carries the [Target.Version] that they saw.
//  3. The change is prepared again, and [Change.Execute] compares the versions before it applies
//     the action.
//
// No lock is held while the user decides, so the comparison is what keeps them from changing
// something that they haven't seen.
type Change struct {
	Request
	Target

	// Action is a copy, so its prepare function can adapt the wording to the target.
	Action

	// Caution is an optional warning to show before the user confirms.
	Caution string

	// IsFinalFailure is true if the claim to forget was left by an OnFinalFailure callback.
	IsFinalFailure bool

	// FinalWarning is the part of a retry's Consequence that is shown even if there's no prompt.
	FinalWarning string

	// MayBeMistyped is true for a pause or skip whose IDs may not match any real handler or event.
	MayBeMistyped bool

	// Execution is zero until [Change.Execute] runs.
	Execution Execution

	// store is set by [Prepare], so a change that skipped it can't write.
	store Store

	// reader has the user's [backend.Privacy].
	reader backend.Reader
}

// Execution records how far a change got, for the log and the notice that follow it.
type Execution struct {
	// token selects the events that the user confirmed, if the action uses one.
	token string

	// Events counts the parked events or group members that were changed. It can be positive after
	// an error.
	Events int64

	// RetryStartMicros is the database's time just before a bulk retry.
	RetryStartMicros int64

	// SubscriberID is that of the handler whose events a bulk retry covers.
	SubscriberID string

	// TriggerErr says why a resume has left the pause's trigger behind.
	TriggerErr error
}

// Confirmation is a user's go-ahead for a change.
type Confirmation struct {
	User string

	// SeenVersion is the [Target.Version] that the user saw, or "" if they weren't shown the
	// target.
	SeenVersion string

	// AcceptsUnusualAnswer is true if the user insists on an answer whose fields differ from those
	// of other answers.
	AcceptsUnusualAnswer bool

	// SkipTimeout is how long a skip may wait for a hanging handler.
	SkipTimeout time.Duration
}

// Prepare loads what the user needs to see before deciding. It returns [ErrNothingToChange]
// if the target doesn't exist.
func Prepare(ctx context.Context, w Writer, req Request) (*Change, error) {
	if !backend.IsStorable(req.Owner) || !backend.IsStorable(req.ID) {
		return nil, ErrNothingToChange
	}

	c := &Change{Request: req, Action: Actions[req.ActionName], store: w.store, reader: backend.NewReader(w.store)}
	c.reader.Privacy = w.Privacy

	err := c.withTimeout(ctx, changeTimeout, func(ctx context.Context) error {
		return c.prepare(ctx, c.reader, c)
	})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// Execute applies a change that was just prepared, provided that the confirmation covers it.
func (c *Change) Execute(ctx context.Context, confirmed Confirmation) error {
	if err := c.checkConfirmation(confirmed); err != nil {
		return err
	}
	if c.UsesToken() {
		c.Execution.token = confirmed.SeenVersion
	}

	ctx = withAuthor(ctx, c.store, confirmed.User, c.ActionName)
	return c.withTimeout(ctx, c.timeout(confirmed), func(ctx context.Context) error {
		changed, err := c.apply(ctx, c.store, c)
		if err != nil {
			return err
		}
		if !changed {
			return ErrStale
		}
		return nil
	})
}

// checkConfirmation returns an error unless the user's confirmation covers the change.
//
// A call's answer is checked twice. A malformed answer is always refused. One with unusual fields
// is refused only if nothing else is wrong, and the user can override that.
func (c *Change) checkConfirmation(confirmed Confirmation) error {
	seen := confirmed.SeenVersion

	if c.UsesToken() {
		return c.checkToken(seen)
	}
	if c.kind == kindAllParked {
		// The action covers whatever is parked by now, so there is no version to compare.
		return nil
	}

	if c.HasMalformedAnswer() {
		return fmt.Errorf("%w %s", ErrBadAnswer, c.AnswerProblem())
	}

	replacesAnswer := c.Call != nil && c.Call.Answer != nil
	if replacesAnswer && seen == "" {
		return fmt.Errorf("%w: the call already has a response; "+
			"to replace it, confirm the change when prompted (--yes isn't enough)", ErrRefused)
	}

	if seen != "" && seen != c.Version() {
		return ErrStale
	}

	if problem := c.AnswerProblem(); problem != "" && !confirmed.AcceptsUnusualAnswer {
		return fmt.Errorf("%w %s; fix it, or confirm the change when prompted (--yes isn't enough)",
			ErrBadAnswer, problem)
	}
	return nil
}

// withTimeout doesn't limit a change to an outbox, whose tables know whether a message is large and
// have their own limits.
func (c *Change) withTimeout(ctx context.Context, timeout time.Duration, do func(ctx context.Context) error) error {
	if c.kind == kindOutbox {
		return do(ctx)
	}
	return backend.WithTimeout(ctx, timeout, do)
}

func (c *Change) timeout(confirmed Confirmation) time.Duration {
	switch {
	case c.IsBulk():
		return bulkChangeTimeout
	case c.IsSkip:
		return confirmed.SkipTimeout
	default:
		return changeTimeout
	}
}

// Target is the current state of whatever a change applies to. An action's prepare function sets
// the fields that it needs. This isn't an interface, because the actions and the confirmation page
// work with each type's own fields.
type Target struct {
	// At most one of these is set. Record is an event's claim, and Parking counts all of a
	// handler's parked events.
	Record        *idempotency.Record
	Failure       *report.Failure
	Call          *report.Call
	Parked        *report.ParkedEvent
	ParkedGroup   *report.ParkedGroup
	FailedGroup   report.FailureGroup
	Parking       *parking.Stats
	OutboxMessage *report.OutboxMessage

	// KeyQueue is set only together with Parked, and Correction with Parked or OutboxMessage.
	Correction *Correction
	KeyQueue   *KeyQueue

	// overtaken has the numbers of the events that Parked would run ahead of, in their order.
	overtaken []int64

	// IsSkip is true if the target is an event that has no claim yet. If that event is parked,
	// Parked is set too.
	IsSkip bool

	// IsHandler is true if the target is a handler to pause or resume.
	IsHandler bool

	// pausedAt is the start of the pause that a resume would end.
	pausedAt time.Time

	// outboxDB is the database that holds OutboxMessage.
	outboxDB stores.Database

	// skippedKey is the ordering key of the event to skip, if it's known.
	skippedKey string
}

// Version identifies the target's current state, like an ETag. For a set of events, it's a token
// that selects the current members. It's never empty.
func (t *Target) Version() string {
	// KeyQueue, Correction and overtaken must come before the fields that are set along with them.
	switch {
	case t.ParkedGroup != nil:
		return t.ParkedGroup.Token
	case len(t.FailedGroup) > 0:
		return GroupToken(t.FailedGroup)
	case t.KeyQueue != nil:
		return t.KeyQueue.Token
	case t.IsHandler:
		return digestValues(t.pausedAt.UnixNano())
	case t.Record != nil:
		return digestValues(t.Record.ClaimedAt.UnixNano())
	case t.Failure != nil:
		return digestValues(t.Failure.FailedAt.UnixNano())
	case t.Call != nil:
		return digestValues(t.Call.BegunAt.UnixNano(), t.Call.Attempts, string(t.Call.Answer))
	case t.Correction != nil && t.OutboxMessage != nil:
		return digestValues(t.OutboxMessage.Stamp, t.Correction.OldTopic, digest(t.Correction.Before), digestMetadata(t.Correction.OldMetadata))
	case t.Correction != nil:
		return digest(t.Correction.Before) + digestMetadata(t.Correction.OldMetadata)
	case len(t.overtaken) > 0:
		return digestValues(digestParked(t.Parked), t.overtaken)
	case t.Parked != nil:
		return digestParked(t.Parked)
	case t.OutboxMessage != nil:
		return digestValues(t.OutboxMessage.Stamp, t.OutboxMessage.Topic, t.OutboxMessage.Bytes)
	default:
		// There is no state to compare for retry-all, or for skipping an event that isn't parked.
		return digest(nil)
	}
}

// digestParked identifies a parked message. The number alone isn't enough, because it may be reused
// after a database failover.
func digestParked(e *report.ParkedEvent) string {
	return digestValues(e.ID, e.ParkedAt.UnixNano())
}

func digestValues(values ...any) string {
	return digest(fmt.Append(nil, values...))
}

// digest returns a short hash that is safe to use in forms and on command lines.
func digest(data []byte) string {
	const digestBytes = 8

	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:digestBytes])
}
