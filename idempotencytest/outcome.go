package idempotencytest

import (
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/scratch"
)

// Races and batches add these pseudo-tables to a snapshot, so that other results are compared and
// printed just like rows.
const (
	publishedPseudoTable = "(published)"
	effectsPseudoTable   = "(effects)"
	nullsPseudoTable     = "(null)"
)

// run records the outcome of playing one [scenario]. It covers everything from the first delivery
// to the last, so it spans several instances of the service if one crashes.
//
// The methods that don't lock mu, such as [run.allErrors], are for use after the service has been
// stopped.
type run struct {
	// observations has the fields that the service's goroutines write, and the mutex for them.
	*observations

	// scenario and kindUnderTest are also guarded by mu, because handlers read them and
	// [run.resetForBatchTest] sets them while the service is running.
	scenario scenario

	// kindUnderTest is the kind of handler that a [batchTest] is testing. It's noBatches in all
	// other runs.
	kindUnderTest batchKind

	// tables is the state of the database at the end of the run.
	tables scratch.Snapshot

	// history holds the state of the database before event i at index i, followed by the final
	// state.
	history []scratch.Snapshot

	// rollback is nil unless a crash rolled an event back.
	rollback *rollback

	// sessionLeaks describes connection state that outlived the event's transaction.
	sessionLeaks []string

	// statements lists what the first instance sent to the database.
	statements []proxy.Statement

	// reply is the result of the last delivery.
	reply reply

	// ackedEarly is true if an event was acked before it had committed.
	ackedEarly bool

	// deliveryTopics lists the topics that the events were delivered on.
	deliveryTopics []string

	// seenInOutbox lists the messages that were waiting in an outbox before a delivery. It's only
	// filled for the baseline.
	seenInOutbox []publishedMessage
}

// rollback holds the state of the database on either side of an attempt that a crash rolled back.
// Any difference between the two was written outside the event's transaction.
type rollback struct {
	beforeEvent scratch.Snapshot
	afterCrash  scratch.Snapshot
}

func newRun() *run {
	return &run{
		observations: &observations{
			effectKeys:         make(map[string]bool),
			handledAloneByKind: make(map[batchKind][]idempotency.Key),
			finalFailures:      make(map[string]string),
			gaveUp:             make(chan struct{}),
		},
	}
}

// handlerStarted records that a handler is about to process msg outside a batch, and reports
// whether the scenario calls for a shutdown at this point.
func (r *run) handlerStarted(msg *message.Message) (isShutdownDue bool) {
	key, isProtected := idempotency.KeyFromContext(msg.Context())
	kind := batchKindOf(msg)

	r.mu.Lock()
	defer r.mu.Unlock()

	if !isProtected {
		r.hasUnprotectedHandler = true
	}

	isRetry := slices.Contains(r.handledAlone, key)
	if isRetry {
		return false
	}

	r.handledAlone = append(r.handledAlone, key)
	r.handledAloneByKind[kind] = append(r.handledAloneByKind[kind], key)
	return len(r.handledAlone) == r.scenario.shutdownAt
}

func (r *run) batchKindUnderTest() batchKind {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.kindUnderTest
}

// countOutboxAsPublished adds the messages that are still in an outbox to the published ones.
func (r *run) countOutboxAsPublished() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.published = append(r.published, outboxMessages(r.tables)...)
}

// resetForBatchTest forgets the handler calls for the events that precede the pair.
func (r *run) resetForBatchTest(kind batchKind, sc scenario) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.scenario = sc
	r.kindUnderTest = kind

	r.handledAlone = nil
	clear(r.handledAloneByKind)
	r.handlerErrors = nil
	r.harmlessErrors = nil
	r.pendingCallError = ""
}

// finishWithOutput ends the run of a race or a batch, whose output is compared like rows. It stores
// the final tables, and adds the pseudo-tables for its published topics and effects to them.
// Messages that are still in an outbox count as published.
func (r *run) finishWithOutput(tables scratch.Snapshot) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.tables = tables
	r.published = append(r.published, outboxMessages(r.tables)...)
	r.tables[publishedPseudoTable] = scratch.SingleColumnTable("topic", topicsOf(r.published))
	r.tables[effectsPseudoTable] = scratch.SingleColumnTable("effect", r.effects)
}

// faultTargets returns the statements at which a later run can inject a fault.
func (r *run) faultTargets() []proxy.Statement {
	var targets []proxy.Statement
	for _, stmt := range r.statements {
		if stmt.IsFaultTarget() {
			targets = append(targets, stmt)
		}
	}
	return targets
}

// handlerStatements returns the statements that the handlers sent for an event, along with the
// event's COMMIT.
func (r *run) handlerStatements(eventIndex int) []proxy.Statement {
	var statements []proxy.Statement
	for _, stmt := range r.faultTargets() {
		if stmt.Position.EventIndex == eventIndex && (stmt.InHandler || stmt.InEventTx) {
			statements = append(statements, stmt)
		}
	}
	return statements
}

// wasInjected reports whether a fault of the given kind actually hit a statement.
func (r *run) wasInjected(kind proxy.FaultKind) bool {
	return slices.ContainsFunc(r.statements, func(stmt proxy.Statement) bool { return stmt.Fault == kind })
}

// wasInOutbox reports whether msg had been committed to an outbox before one of the deliveries.
func (r *run) wasInOutbox(msg publishedMessage) bool {
	return slices.ContainsFunc(r.seenInOutbox, func(stored publishedMessage) bool { return stored.uuid == msg.uuid })
}

func (r *run) claimsAddedBy(eventIndex int) int {
	return r.history[eventIndex+1].ClaimCount() - r.history[eventIndex].ClaimCount()
}

// allErrors returns the errors of parked events, followed by those of handlers. Findings quote the
// last one, and a handler's error says more about a failed statement.
func (r *run) allErrors() []string {
	return slices.Compact(slices.Concat(r.tables.ParkedErrors(), r.harmlessErrors, r.handlerErrors))
}
