package report

import (
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// parkedStateLabels says what a parked event is waiting for in each state.
var parkedStateLabels = map[parking.State]string{
	parking.Stuck:       "needs attention",
	parking.Unavailable: "waiting for a service",
	parking.Retrying:    "waiting for a retry",
	parking.Behind:      "waiting in line",
}

// ParkedEvent is a parked event with the details that its own page shows. In lists, only Event is
// set.
//
// Event.ID is called the event's number throughout this package, to tell it apart from the event
// ID. Event.IsAside marks an event that doesn't block its ordering key, such as one that reuses an
// event ID.
type ParkedEvent struct {
	parking.Event

	// Call is the ID of the call that caused the failure, if any.
	Call string `json:",omitempty"`

	// Content is the stored message. It's nil if payloads are hidden.
	Content *parking.Content `json:",omitempty"`

	// BinaryKey and BinaryMetadata repeat any values that aren't valid UTF-8, since encoding them
	// as JSON strings corrupts them.
	BinaryKey      []byte            `json:",omitempty"`
	BinaryMetadata map[string][]byte `json:",omitempty"`

	// Ahead is the first event with the same ordering key, unless this event is the first.
	Ahead *ParkedEvent `json:",omitempty"`

	// Next has the first few events that are waiting behind this one.
	Next []ParkedEvent `json:",omitempty"`

	// callAdvice says what to do about Call.
	callAdvice string
}

// Label says what the event is waiting for.
func (e *ParkedEvent) Label() string {
	return parkedStateLabels[e.State]
}

// IsStuck reports whether the event won't be retried until a user steps in.
func (e *ParkedEvent) IsStuck() bool {
	return e.State == parking.Stuck
}

// IsConflict reports whether the event was rejected because a different event has the same ID.
func (e *ParkedEvent) IsConflict() bool {
	return e.IsAside && fault.IsConflict(e.Error)
}

// MayRetry reports whether the event can be retried without overtaking an earlier one.
func (e *ParkedEvent) MayRetry() bool {
	return e.State != parking.Behind
}

// MayCorrect reports whether the web UI should offer to correct the payload. The parking table can
// still refuse the correction, since only it can check the claims.
func (e *ParkedEvent) MayCorrect() bool {
	if fault.IsHalfDone(e.Error) {
		return false
	}
	if !e.IsAside {
		return true
	}

	// An event that was set aside can be corrected only if it arrived without an event ID. An
	// earlier correction may have given it one since.
	isCorrected := e.Content != nil && e.Content.Correction != nil
	return e.EventID == "" || isCorrected
}

// Advice says what happens to the event next, or what the user has to do.
func (e *ParkedEvent) Advice() string {
	switch {
	case e.isDue():
		return "This event is parked, and its retry is due or already running."
	case e.State == parking.Behind:
		return "This event is parked behind an earlier event with the same ordering key. " +
			"It will run once the earlier event has been processed or discarded."
	case e.State == parking.Unavailable:
		return "This event is parked because another service is unavailable. " +
			"It will be retried automatically until that service is back."
	case e.State == parking.Retrying:
		return e.retryingAdvice()
	default:
		return e.stuckAdvice()
	}
}

func (e *ParkedEvent) isDue() bool {
	if e.IsRunning {
		return true
	}
	return e.State == parking.Retrying && time.Until(e.DueAt) < time.Second
}

func (e *ParkedEvent) retryingAdvice() string {
	advice := "This event is parked until its next retry at " + display.ExactTime(e.DueAt) + "."

	// A retry may fix a call's other errors, but an uncertain call keeps failing until somebody
	// settles it.
	if e.callAdvice != "" && fault.IsUncertain(e.Error) {
		advice += " " + e.callAdvice
	}
	return advice
}

func (e *ParkedEvent) stuckAdvice() string {
	switch {
	case fault.IsHalfDone(e.Error):
		return "The handler committed only part of its work for this event, but the event counts as processed, " +
			"so a retry would skip it. Either finish the work manually and discard the event, or undo the writes, " +
			"choose Process again and retry the event."

	case e.callAdvice != "":
		return "This event won't be retried automatically. " + e.callAdvice + " Then retry the event."

	case e.IsConflict():
		return ParkedConflictAdvice(e.Error).String()

	case e.IsAside:
		return "This event was rejected and won't be retried automatically, but it isn't blocking later events. " +
			"Resend it with a new event ID only if none of the topic's handlers has processed it, " +
			"since they would all run again. Discard it only if its work has been done or is no longer needed."

	default:
		return "This event won't be retried automatically. Fix the cause of the error, then retry it. " +
			"If the payload is wrong, correct the event or change the handler to accept it. " +
			"Don't resend it with a new event ID, because other handlers would process it twice."
	}
}

// NumberArg returns the event's number for a suggested command. With its plus sign, the number
// can't also match an event ID that consists of digits.
func (e *ParkedEvent) NumberArg() string {
	return fmt.Sprintf("%+d", e.ID)
}

// BelongsTo reports whether the event's handler has the given parking name or subscriber ID.
func (e *ParkedEvent) BelongsTo(nameOrID string) bool {
	return e.Name == nameOrID || e.SubscriberID == nameOrID
}
