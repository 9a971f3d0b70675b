package operator

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

const (
	changeTimeout = 10 * time.Second

	// bulkChangeTimeout allows for a group of 100,000 events.
	bulkChangeTimeout = 10 * time.Minute
)

var (
	// errRefused is wrapped by the errors that reject a change, as opposed to a database
	// failure. Nothing was changed, and the message tells the user what to do instead.
	errRefused = parked.ErrDeclined

	// errStale means that the target has changed since the user looked at it.
	errStale = parked.ErrChanged

	errNothingToChange = fmt.Errorf("%w: that item wasn't found; someone else may have already dealt with it",
		errRefused)

	errCannotClaim = fmt.Errorf("%w: this store can't write claims; "+
		"if it wraps another store, give it an Unwrap method", errRefused)

	// The CLI and the web UI match these two with [errors.Is], to show the form again or to hide
	// the stored answer. Each begins a sentence that [change.checkConfirmation] completes.
	errBadAnswer       = fmt.Errorf("%w, because the response", errRefused)
	errAlreadyAnswered = fmt.Errorf("%w: the call already has", errRefused)
)

// writer holds the store that changes are made to. Only this package can get at it, so a front end
// can write only by executing a change that it has prepared.
type writer struct {
	store Store
}

// newWriter returns a [writer] for store.
func newWriter(store Store) writer {
	return writer{store: store}
}

// changeRequest is what the user asked for, from a command line or an HTTP request.
type changeRequest struct {
	// ActionName is a key in [actions].
	ActionName string

	// Owner is what the target belongs to: a subscriber ID, or the name of a call or an outbox.
	Owner string

	// ID identifies the target within Owner. Its meaning depends on the action's [targetKind].
	ID string

	// Answer is the response that the user entered for a call. The web UI also uses it for a
	// corrected payload.
	Answer string
}

// claimKey returns the key of the event that a request names.
func (r changeRequest) claimKey() idempotency.Key {
	return idempotency.Key{SubscriberID: r.Owner, EventID: r.ID}
}

// change is one use of an action. The CLI and the web UI both take it through the same steps:
//
//  1. [prepareChange] loads the target, which is shown to the user along with a question.
//  2. The user confirms. The confirmation carries the [target.Version] that they saw.
//  3. The change is prepared again, and [change.execute] compares the versions before it applies
//     the action.
//
// No lock is held while the user decides, so the comparison is what keeps them from changing
// something that they haven't seen.
type change struct {
	changeRequest
	target

	// action is a copy, so its prepare function can adapt the wording to the target.
	action

	// Caution is an optional warning to show before the user confirms.
	Caution string

	// IsFinalFailure is true if the claim to forget was left by an OnFinalFailure callback.
	IsFinalFailure bool

	// finalWarning is the part of a retry's Consequence that is shown even if there's no prompt.
	finalWarning string

	// mayBeMistyped is true for a pause or skip whose IDs may not match any real handler or event.
	mayBeMistyped bool

	// execution is zero until [change.execute] runs.
	execution execution
}

// execution records how far a change got, for the log and the notice that follow it.
type execution struct {
	// token selects the events that the user confirmed, if the action uses one.
	token string

	// events counts the parked events or group members that were changed. It can be positive after
	// an error.
	events int64

	// retryStartMicros is the database's time just before a bulk retry.
	retryStartMicros int64
}

// confirmation is a user's go-ahead for a change.
type confirmation struct {
	user string

	// seenVersion is the [target.Version] that the user saw, or "" if they weren't shown the
	// target.
	seenVersion string

	// acceptsUnusualAnswer is true if the user insists on an answer whose fields differ from those
	// of other answers.
	acceptsUnusualAnswer bool

	// skipTimeout is how long a skip may wait for a hanging handler.
	skipTimeout time.Duration
}

// prepareChange loads what the user needs to see before deciding. It returns [errNothingToChange]
// if the target doesn't exist.
func prepareChange(ctx context.Context, store reader, req changeRequest) (*change, error) {
	if !isStorable(req.Owner) || !isStorable(req.ID) {
		return nil, errNothingToChange
	}

	c := &change{changeRequest: req, action: actions[req.ActionName]}
	err := withTimeout(ctx, changeTimeout, func(ctx context.Context) error {
		return c.prepare(ctx, store, c)
	})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// execute applies a change that was just prepared, provided that the confirmation covers it.
func (c *change) execute(ctx context.Context, w writer, confirmed confirmation) error {
	if err := c.checkConfirmation(confirmed); err != nil {
		return err
	}
	if c.usesToken() {
		c.execution.token = confirmed.seenVersion
	}

	ctx = withAuthor(ctx, w.store, confirmed.user, c.ActionName)
	return withTimeout(ctx, c.timeout(confirmed), func(ctx context.Context) error {
		changed, err := c.apply(ctx, w.store, c)
		if err != nil {
			return err
		}
		if !changed {
			return errStale
		}
		return nil
	})
}

// checkConfirmation returns an error unless the user's confirmation covers the change.
//
// A call's answer is checked twice. A malformed answer is always refused. One with unusual fields
// is refused only if nothing else is wrong, and the user can override that.
func (c *change) checkConfirmation(confirmed confirmation) error {
	seen := confirmed.seenVersion

	if c.usesToken() {
		return c.checkToken(seen)
	}
	if c.kind == kindAllParked {
		// The action covers whatever is parked by now, so there is no version to compare.
		return nil
	}

	if c.HasMalformedAnswer() {
		return fmt.Errorf("%w %s", errBadAnswer, c.AnswerProblem())
	}

	replacesAnswer := c.Call != nil && c.Call.Answer != nil
	if replacesAnswer && seen == "" {
		return fmt.Errorf("%w the response %s; to replace it, confirm the change when prompted (--yes isn't enough)",
			errAlreadyAnswered, display.Line(string(c.Call.Answer)))
	}

	if seen != "" && seen != c.Version() {
		return errStale
	}

	if problem := c.AnswerProblem(); problem != "" && !confirmed.acceptsUnusualAnswer {
		return fmt.Errorf("%w %s; fix it, or confirm the change when prompted (--yes isn't enough)",
			errBadAnswer, problem)
	}
	return nil
}

func (c *change) timeout(confirmed confirmation) time.Duration {
	switch {
	case c.isBulk():
		return bulkChangeTimeout
	case c.IsSkip:
		return confirmed.skipTimeout
	default:
		return changeTimeout
	}
}

// target is the current state of whatever a change applies to. An action's prepare function sets
// the fields that it needs. This isn't an interface, because the actions and the confirmation page
// work with each type's own fields.
type target struct {
	// At most one of these is set. Record is an event's claim, and Parking counts all of a
	// handler's parked events.
	Record        *idempotency.Record
	Failure       *failure
	Call          *call
	Parked        *parkedEvent
	ParkedGroup   *parkedGroup
	FailedGroup   failureGroup
	Parking       *parking.Stats
	OutboxMessage *outboxMessage

	// Correction and keyQueue are set only together with Parked.
	Correction *correction
	keyQueue   *keyQueue

	// IsSkip is true if the target is an event that has no claim yet. If that event is parked,
	// Parked is set too.
	IsSkip bool

	// isHandler is true if the target is a handler to pause or resume.
	isHandler bool

	// pausedAt is the start of the pause that a resume would end.
	pausedAt time.Time
}

// Version identifies the target's current state, like an ETag. For a set of events, it's a token
// that selects the current members. It's never empty.
func (t *target) Version() string {
	// keyQueue and Correction must come before Parked, which is set along with them.
	switch {
	case t.ParkedGroup != nil:
		return t.ParkedGroup.Token
	case len(t.FailedGroup) > 0:
		return groupToken(t.FailedGroup)
	case t.keyQueue != nil:
		return t.keyQueue.token
	case t.isHandler:
		return digestValues(t.pausedAt.UnixNano())
	case t.Record != nil:
		return digestValues(t.Record.ClaimedAt.UnixNano())
	case t.Failure != nil:
		return digestValues(t.Failure.FailedAt.UnixNano())
	case t.Call != nil:
		return digestValues(t.Call.BegunAt.UnixNano(), t.Call.Attempts, string(t.Call.Answer))
	case t.Correction != nil:
		return digest(t.Correction.before)
	case t.Parked != nil:
		return digestParked(t.Parked)
	case t.OutboxMessage != nil:
		return digestValues(t.OutboxMessage.Stamp)
	default:
		// There is no state to compare for retry-all, or for skipping an event that isn't parked.
		return digest(nil)
	}
}

// digestParked identifies a parked message. The number alone isn't enough, because it may be reused
// after a database failover.
func digestParked(e *parkedEvent) string {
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
