package idempotencytest

import (
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// The middleware may keep retrying a failing handler, so a run gives up at either of these limits
// instead of waiting for [replyTimeout].
const (
	maxConsecutiveEqualErrors = 3
	maxHandlerErrors          = 20
)

// poisonReasonMetadata is the metadata key under which Watermill's PoisonQueue stores the handler's
// error.
const poisonReasonMetadata = "reason_poisoned"

// observations is the part of a [run] that the service's goroutines report as they work. The
// methods that also need the scenario or the tables, such as [run.handlerStarted], belong to run.
type observations struct {
	// mu guards the other fields while the service is running. The checks read them without it, so
	// they must wait until the service has been stopped.
	mu sync.Mutex

	published  []publishedMessage
	effects    []string
	effectKeys map[string]bool

	// handledAlone lists the events that handlers received outside a batch, in order and without
	// retries.
	handledAlone []idempotency.Key

	// handledAloneByKind has the same keys as handledAlone, grouped by the kind of handler.
	handledAloneByKind map[batchKind][]idempotency.Key

	// handledInBatch lists the events that handlers received as part of a batch.
	handledInBatch []idempotency.Key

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

	// harmlessErrors describes the swallowed SQL errors that didn't fail their attempt, and the
	// final failures. They may explain a finding, but are no reason to give up on the run.
	harmlessErrors []string

	// finalFailures has the error of each event whose OnFinalFailure callback ran, by event ID.
	finalFailures map[string]string

	// pendingCallError is the last error that Call.Once used to request an external call. That's
	// not a failure, so it isn't in handlerErrors.
	pendingCallError string

	// middlewareError is the last error that the middleware returned, possibly without running the
	// handler.
	middlewareError string

	// setupErrors has the error of each attempt that failed because of the service's setup.
	setupErrors []string

	// swallowed is the last SQL error after which a handler still returned nil.
	swallowed proxy.SQLFailure

	// gaveUp is closed when an event has failed too often.
	gaveUp chan struct{}
}

// handlerReturned records a handler's result, and gives up on the run if the handler keeps failing.
func (o *observations) handlerReturned(err error, failure proxy.SQLFailure) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.handlerReturns++
	hasSucceeded := err == nil && failure.Statement == nil
	if hasSucceeded {
		return
	}

	switch {
	case err == nil && failure.IsHarmless():
		o.swallowed = failure
		o.harmlessErrors = append(o.harmlessErrors, explainSwallowedError(failure.Statement))
	case err == nil:
		// A statement failed, but the handler swallowed the error.
		o.swallowed = failure
		o.handlerErrors = append(o.handlerErrors, explainSwallowedError(failure.Statement))
	case isPendingCall(err.Error()):
		o.pendingCallError = err.Error()
	default:
		o.handlerErrors = append(o.handlerErrors, err.Error())
	}

	o.giveUpIfHopelessLocked(o.handlerErrors)
}

func (o *observations) recordSetupError(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.setupErrors = append(o.setupErrors, err.Error())
	o.giveUpIfHopelessLocked(o.setupErrors)
}

func (o *observations) giveUpIfHopelessLocked(errs []string) {
	if hasFailedTooOften(errs) && !wait.IsClosed(o.gaveUp) {
		close(o.gaveUp)
	}
}

func (o *observations) recordFinalFailure(eventID string, cause error) {
	o.mu.Lock()
	defer o.mu.Unlock()

	text := cause.Error()
	o.finalFailures[eventID] = text
	o.harmlessErrors = append(o.harmlessErrors, text)
	o.handlerErrors = slices.DeleteFunc(o.handlerErrors, func(other string) bool { return other == text })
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

// handledKeys returns a copy of o.handledAlone that's safe to use while the service is running.
func (o *observations) handledKeys() []idempotency.Key {
	o.mu.Lock()
	defer o.mu.Unlock()

	return slices.Clone(o.handledAlone)
}

// hasHandlerReturned reports whether any handler has returned, or a PoisonQueue has taken an event.
func (o *observations) hasHandlerReturned() bool {
	o.mu.Lock()
	defer o.mu.Unlock()

	return o.handlerReturns > 0
}

// recordPublished records messages that the service has sent to the broker. One from a PoisonQueue
// also counts as a failed handler call.
func (o *observations) recordPublished(topic string, messages []*message.Message, duringEventTx bool) {
	o.mu.Lock()
	defer o.mu.Unlock()

	for _, msg := range messages {
		if reason := msg.Metadata.Get(poisonReasonMetadata); reason != "" {
			o.handlerReturns++
			o.handlerErrors = append(o.handlerErrors, reason)
		}

		o.published = append(o.published, publishedMessage{
			topic:         topic,
			uuid:          msg.UUID,
			payload:       string(msg.Payload),
			metadata:      maps.Clone(msg.Metadata),
			duringEventTx: duringEventTx,
		})
	}
}

func (o *observations) recordMiddlewareError(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.middlewareError = err.Error()
}

func (o *observations) recordLeftOutHandler(name string) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.leftOutHandlers = append(o.leftOutHandlers, name)
}

func (o *observations) recordBatch(msgs []*message.Message) {
	o.mu.Lock()
	defer o.mu.Unlock()

	for _, msg := range msgs {
		// Only the middleware forms batches, so each message has a key.
		key, _ := idempotency.KeyFromContext(msg.Context())
		o.handledInBatch = append(o.handledInBatch, key)
	}
}

// recordEffect records an effect, unless its key has been used before or the instance that caused
// it has crashed.
func (o *observations) recordEffect(key, effect string, instanceCrashed <-chan struct{}) {
	o.mu.Lock()
	defer o.mu.Unlock()

	isDuplicate := key != "" && o.effectKeys[key]
	if wait.IsClosed(instanceCrashed) || isDuplicate {
		return
	}

	o.effectKeys[key] = true
	o.effects = append(o.effects, effect)
}

func (o *observations) recordedEffects() []string {
	o.mu.Lock()
	defer o.mu.Unlock()

	return slices.Clone(o.effects)
}
