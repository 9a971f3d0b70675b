package idempotencytest

import (
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// The middleware may keep retrying a failing handler, so a run gives up at either of these limits
// instead of waiting for [replyTimeout].
const (
	maxConsecutiveEqualErrors = 3
	maxHandlerErrors          = 20
)

// run records the outcome of playing one [scenario]. It covers everything from the first delivery
// to the last, so it spans several instances of the service if one crashes.
type run struct {
	scenario scenario

	// tables is the state of the database at the end of the run.
	tables snapshot

	// history holds the state of the database before event i at index i, followed by the final
	// state.
	history []snapshot

	// rollback is nil unless a crash rolled an event back.
	rollback *rollback

	// sessionLeaks describes connection state that outlived the event's transaction.
	sessionLeaks []string

	// statements lists what the first instance sent to the database.
	statements []statement

	// reply is the result of the last delivery.
	reply reply

	// ackedEarly is true if an event was acked before it had committed.
	ackedEarly bool

	// deliveryTopics lists the topics that the events were delivered on.
	deliveryTopics []string

	// seenInOutbox lists the messages that were waiting in an outbox before a delivery. It's only
	// filled for the baseline.
	seenInOutbox []publishedMessage

	// mu guards the remaining fields while the service's goroutines are using them.
	mu sync.Mutex

	published  []publishedMessage
	effects    []string
	effectKeys map[string]bool

	// handled lists the events that handlers received outside a batch, in order and without
	// retries.
	handled []idempotency.Key

	// handledAlone has the same keys as handled, grouped by the kind of handler.
	handledAlone map[batchKind][]idempotency.Key

	// handledInBatch lists the events that handlers received as part of a batch.
	handledInBatch []idempotency.Key

	// kindUnderTest is the kind of handler that a [batchTest] is testing. It's noBatches in all
	// other runs.
	kindUnderTest batchKind

	// hasUnprotectedHandler is true if a handler ran without the middleware.
	hasUnprotectedHandler bool

	// leftOutHandlers names the handlers that got an event but were deliberately left out of
	// Install.
	leftOutHandlers []string

	// handlerReturns counts the handler calls that have returned, plus the events that a
	// PoisonQueue has taken.
	handlerReturns int

	// handlerErrors describes each failed attempt and each event that a PoisonQueue has taken.
	handlerErrors []string

	// pendingCallError is the last error that Call.Once used to request an external call. That's
	// not a failure, so it isn't in handlerErrors.
	pendingCallError string

	// middlewareError is the last error that the middleware returned, possibly without running the
	// handler.
	middlewareError string

	// swallowed is the last SQL error after which a handler still returned nil.
	swallowed sqlFailure

	// gaveUp is closed when a handler has failed too often.
	gaveUp chan struct{}
}

// rollback holds the state of the database on either side of an attempt that a crash rolled back.
// Any difference between the two was written outside the event's transaction.
type rollback struct {
	beforeEvent snapshot
	afterCrash  snapshot
}

func newRun() *run {
	return &run{
		effectKeys:   make(map[string]bool),
		handledAlone: make(map[batchKind][]idempotency.Key),
		gaveUp:       make(chan struct{}),
	}
}

// handlerStarted records that a handler is about to process msg outside a batch, and reports
// whether the scenario calls for a shutdown at this point.
func (r *run) handlerStarted(msg *message.Message) bool {
	key, isProtected := idempotency.KeyFromContext(msg.Context())
	kind := batchKindOf(msg)

	r.mu.Lock()
	defer r.mu.Unlock()

	if !isProtected {
		r.hasUnprotectedHandler = true
	}
	if slices.Contains(r.handled, key) {
		return false
	}

	r.handled = append(r.handled, key)
	r.handledAlone[kind] = append(r.handledAlone[kind], key)
	return len(r.handled) == r.scenario.shutdownAt
}

// handlerReturned records a handler's result, and gives up on the run if the handler keeps failing.
func (r *run) handlerReturned(err error, failure sqlFailure) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.handlerReturns++
	if err == nil && failure.statement == nil {
		return
	}

	switch {
	case err == nil:
		r.swallowed = failure
		r.handlerErrors = append(r.handlerErrors, explainSwallowedError(failure.statement))
	case isPendingCall(err.Error()):
		r.pendingCallError = err.Error()
	default:
		r.handlerErrors = append(r.handlerErrors, err.Error())
	}

	if hasFailedTooOften(r.handlerErrors) && !wait.IsClosed(r.gaveUp) {
		close(r.gaveUp)
	}
}

// isPendingCall recognizes [calls.ErrPending] by its text, because a handler may wrap it with %v.
func isPendingCall(errorText string) bool {
	return strings.Contains(errorText, calls.ErrPending.Error())
}

func hasFailedTooOften(errs []string) bool {
	if len(errs) >= maxHandlerErrors {
		return true
	}
	if len(errs) < maxConsecutiveEqualErrors {
		return false
	}

	latest := errs[len(errs)-maxConsecutiveEqualErrors:]
	hasChanged := slices.ContainsFunc(latest, func(text string) bool { return text != latest[0] })
	return !hasChanged
}

// countOutboxAsPublished adds the messages that are still in an outbox to the published ones.
func (r *run) countOutboxAsPublished() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.published = append(r.published, r.tables.outboxMessages()...)
}

// handledKeys returns a copy of r.handled that's safe to use while the service is running.
func (r *run) handledKeys() []idempotency.Key {
	r.mu.Lock()
	defer r.mu.Unlock()

	return slices.Clone(r.handled)
}

// hasHandlerReturned reports whether any handler has returned, or a PoisonQueue has taken an event.
func (r *run) hasHandlerReturned() bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.handlerReturns > 0
}

// faultTargets returns the statements at which a later run can inject a fault.
func (r *run) faultTargets() []statement {
	var targets []statement
	for _, stmt := range r.statements {
		if stmt.position != (position{}) {
			targets = append(targets, stmt)
		}
	}
	return targets
}

// wasInjected reports whether a fault of the given kind actually hit a statement.
func (r *run) wasInjected(kind faultKind) bool {
	return slices.ContainsFunc(r.statements, func(stmt statement) bool { return stmt.fault == kind })
}

// wasInOutbox reports whether msg had been committed to an outbox before one of the deliveries.
func (r *run) wasInOutbox(msg publishedMessage) bool {
	return slices.ContainsFunc(r.seenInOutbox, func(stored publishedMessage) bool { return stored.uuid == msg.uuid })
}

func (r *run) claimsAddedBy(eventIndex int) int {
	return r.history[eventIndex+1].claimCount() - r.history[eventIndex].claimCount()
}

// allErrors returns the errors of parked events, followed by those of handlers. Findings quote the
// last one, and a handler's error says more about a failed statement.
func (r *run) allErrors() []string {
	return slices.Compact(slices.Concat(r.tables.parkedErrors(), r.handlerErrors))
}
