package report

import (
	"cmp"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// StepKind says what a [Step] is about. The values are part of the CLI's JSON. A claim's kind is its
// [ClaimOutcome].
type StepKind string

// These are the kinds besides those of claims.
const (
	StepFailed      StepKind = "failed"
	StepParked      StepKind = "parked"
	StepAwaited     StepKind = "awaited"
	StepCall        StepKind = "call"
	StepUnpublished StepKind = "unpublished"
	StepOutbox      StepKind = "outbox"
	StepDelayed     StepKind = "delayed"
	StepSetAside    StepKind = "set-aside"
	StepChange      StepKind = "change"
)

// Progress says whether a [Step] is over. The values are part of the CLI's JSON.
type Progress string

// A step that's waiting continues by itself, whereas a stuck one needs attention.
const (
	ProgressFinished Progress = "finished"
	ProgressWaiting  Progress = "waiting"
	ProgressStuck    Progress = "stuck"
)

// Step is one entry in a [History].
type Step struct {
	// Time is when a delayed message is due. It's zero for an awaited event.
	Time     time.Time `json:",omitzero"`
	Kind     StepKind
	Progress Progress

	// State describes the step in a few words, for people.
	State string

	// For a message, SubscriberID is empty and EventID is the message's own.
	SubscriberID string `json:",omitempty"`
	EventID      string `json:",omitempty"`
	Topic        string `json:",omitempty"`
	Error        string `json:",omitempty"`

	// Call is the ID of the call, or of the one that a parked event is waiting for.
	Call string `json:",omitempty"`

	// Number is that of a parked event, or of a message in the table Outbox.
	Outbox string `json:",omitempty"`
	Number int64  `json:",omitempty"`

	// Behind counts the parked events that are waiting for this one.
	Behind int64 `json:",omitempty"`

	Change *audit.Change `json:",omitempty"`
}

// IsStuck reports whether the step needs attention.
func (s Step) IsStuck() bool {
	return s.Progress == ProgressStuck
}

// Subject returns the ID of the call, event or message that the step is about.
func (s Step) Subject() string {
	if s.Kind == StepCall {
		return s.Call
	}
	return s.EventID
}

// accountsForEvent reports whether the step says what became of its event in its handler. Dismissing a
// failure leaves only the audit record.
func (s Step) accountsForEvent() bool {
	if s.Kind == StepChange {
		return strings.HasPrefix(s.Change.Action, "dismiss")
	}
	return s.Kind != StepCall
}

func (s Step) key() idempotency.Key {
	return idempotency.Key{SubscriberID: s.SubscriberID, EventID: s.EventID}
}

// compareSteps puts steps without a time last. The events of a batch share their time, and their real
// order isn't recorded.
func compareSteps(a, b Step) int {
	switch {
	case a.Time.IsZero() && !b.Time.IsZero():
		return 1
	case b.Time.IsZero() && !a.Time.IsZero():
		return -1
	default:
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Number, b.Number), cmp.Compare(a.key().String(), b.key().String()),
			cmp.Compare(a.Kind, b.Kind))
	}
}

func claimStep(claim search.Claim) Step {
	outcome := ClaimOutcome(claim.Topic)
	return Step{
		Time: claim.ClaimedAt, Kind: StepKind(outcome), Progress: ProgressFinished, State: outcome,
		SubscriberID: claim.SubscriberID, EventID: claim.EventID, Topic: TopicOf(&idempotency.Record{Topic: claim.Topic}),
	}
}

const finalFailureState = "failed permanently, and OnFinalFailure ran"

func finalFailureStep(claim search.Claim, errorText string) Step {
	step := claimStep(claim)
	step.Kind, step.State, step.Error = StepFailed, finalFailureState, fault.ForOperators(errorText)
	return step
}

// changeStep also takes the record of a final failure whose claim is gone or on another page.
func changeStep(change audit.Change) Step {
	return Step{
		Time: change.ChangedAt, Kind: StepChange, Progress: ProgressFinished, State: "audit log",
		SubscriberID: change.SubscriberID, EventID: change.EventID, Change: &change,
	}
}

func callStep(call search.KeyCall) Step {
	step := Step{
		Time: call.BegunAt, Kind: StepCall, Call: call.String(),
		SubscriberID: call.Event.SubscriberID, EventID: call.Event.EventID,
	}

	switch {
	case call.IsAnswered:
		step.Progress, step.State = ProgressFinished, "call has a response"
	case call.IsUnderWay:
		step.Progress, step.State = ProgressWaiting, "call may be in progress"
	default:
		step.Progress, step.State = ProgressStuck, "call is uncertain"
	}
	return step
}

func failureStep(f Failure) Step {
	return Step{
		Time: f.FailedAt, Kind: StepFailed, Progress: ProgressStuck, State: "failed, " + FailureGroup{f}.State(),
		SubscriberID: f.SubscriberID, EventID: f.EventID, Topic: f.Topic, Error: f.Error,
	}
}

func parkedStep(e *ParkedEvent) Step {
	step := Step{
		Time: e.ParkedAt, Kind: StepParked, Progress: ProgressWaiting, State: "parked, " + e.Label(),
		SubscriberID: e.SubscriberID, EventID: e.EventID, Topic: e.Topic, Error: e.Error,
		Number: e.ID, Behind: e.Behind,
	}
	if e.AwaitsCall {
		step.Call = e.awaitedCall.String()
	}

	needsAttention := func(e *ParkedEvent) bool { return e != nil && (e.IsStuck() || e.AwaitsCall) }
	if needsAttention(e) {
		step.Progress = ProgressStuck
	} else if needsAttention(e.Ahead) {
		step.Progress, step.State = ProgressStuck, "parked behind an event that needs attention"
	}
	return step
}

// awaitedStep takes another handler's step for the same event.
func awaitedStep(subscriberID string, other Step, isPaused bool) Step {
	step := Step{
		Kind: StepAwaited, Progress: ProgressWaiting, State: "no record yet",
		SubscriberID: subscriberID, EventID: other.EventID, Topic: other.Topic,
	}
	if isPaused {
		step.Progress, step.State = ProgressStuck, "no record yet, and the handler is paused"
	}
	return step
}

func unpublishedStep(e idempotency.UnpublishedEvent) Step {
	step := Step{
		Time: e.ClaimedAt, Kind: StepUnpublished, Progress: ProgressWaiting,
		State:        display.Plural(e.Messages, "returned message") + " not published yet",
		SubscriberID: e.SubscriberID, EventID: e.EventID, Topic: e.Topic,
	}
	if time.Since(e.ClaimedAt) >= unpublishedMinAge {
		step.Progress = ProgressStuck
	}
	return step
}

func messageStep(m OutboxMessage) Step {
	step := Step{
		Time: m.StoredAt, Kind: StepOutbox, Progress: ProgressWaiting, State: "message is waiting",
		EventID: m.ID(), Topic: m.Topic, Error: m.Cause(), Outbox: m.Outbox, Number: m.Number,
	}

	switch {
	case !m.DueAt.IsZero():
		step.Time, step.Kind, step.State = m.DueAt, StepDelayed, "message is delayed until then"
		if time.Since(m.DueAt) >= outboxStuckAfter {
			step.Progress, step.State = ProgressStuck, "delayed message is overdue"
		}
	case m.IsAside():
		step.Kind, step.Progress, step.State = StepSetAside, ProgressStuck, "message is set aside"
	case m.Error != "":
		step.Progress, step.State = ProgressStuck, "broker isn't accepting the message"
	case time.Since(m.StoredAt) >= outboxStuckAfter:
		step.Progress, step.State = ProgressStuck, "message is late"
	}
	return step
}
