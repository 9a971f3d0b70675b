package report

import (
	"context"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

const (
	// uncertainCallMinAge keeps recent calls off the list, since most of them resolve on their own.
	// See [problemSet.addAwaitedCalls] for the exception.
	uncertainCallMinAge = 5 * time.Minute

	// unpublishedMinAge does the same for returned messages. After a crash, another instance
	// publishes the leftovers within 16 minutes.
	unpublishedMinAge = 20 * time.Minute
)

// problemSet holds the failed events, uncertain calls and unpublished messages of all handlers. The
// overview counts and lists them, and a search filters them in memory. Parked events aren't
// included, because the database groups and searches those.
type problemSet struct {
	failed         []Failure
	uncertainCalls []Call
	unpublished    []idempotency.UnpublishedEvent
	setAside       []OutboxMessage

	// dropped has the failure log's overflow entries. See [Failure.IsOverflow].
	dropped []Failure

	// outboxes includes the healthy ones.
	outboxes []Outbox

	// HasForbiddenOutbox is true if there is another outbox, which the role may not read.
	hasForbiddenOutbox bool

	// hasFailureLog is false if the store doesn't record failures, so an empty list proves nothing.
	hasFailureLog bool

	// isTruncated is true if a query reached its limit, so the store may have more.
	isTruncated bool
}

// readProblems reads each list up to the given page, and [MaxItems] further.
func (r *sectionReader) readProblems(ctx context.Context, page int) problemSet {
	const (
		anyCallName     = ""
		anySubscriberID = ""
	)
	limit := page*PerPage + MaxItems

	var hasFailureLog bool
	failures := readSection(ctx, r, "failed events", func(ctx context.Context) ([]Failure, error) {
		entries, err := readFailureLog(ctx, r.store, AnyEventID, limit)
		hasFailureLog = !errors.Is(err, errors.ErrUnsupported)
		return entries, backend.IgnoreUnsupported(err)
	})
	openCalls := readSection(ctx, r, "calls", func(ctx context.Context) ([]idempotency.CallRecord, error) {
		return r.store.OpenCalls(ctx, anyCallName, uncertainCallMinAge, limit)
	})
	unpublished := readSection(ctx, r, "unpublished messages",
		func(ctx context.Context) ([]idempotency.UnpublishedEvent, error) {
			return r.store.Unpublished(ctx, anySubscriberID, unpublishedMinAge, limit)
		})
	outboxes := readSection(ctx, r, "outboxes", func(ctx context.Context) (outboxList, error) {
		return listOutboxes(ctx, r.store)
	})

	r.readFirstMessages(ctx, outboxes.readable)
	setAside := r.readSetAside(ctx, outboxes.readable)

	return problemSet{
		failed:             Filter(failures, func(f Failure) bool { return !f.IsOverflow() }),
		uncertainCalls:     withWaitingEvents(uncertainCallsIn(openCalls), failures),
		unpublished:        unpublished,
		setAside:           setAside,
		dropped:            Filter(failures, Failure.IsOverflow),
		outboxes:           outboxes.readable,
		hasForbiddenOutbox: outboxes.hasForbidden,
		hasFailureLog:      hasFailureLog,
		isTruncated: len(failures) == limit || len(openCalls) == limit || len(unpublished) == limit ||
			len(setAside) >= MaxItems,
	}
}

// uncertainCallsIn leaves out the calls that a consumer may still be making.
func uncertainCallsIn(openCalls []idempotency.CallRecord) []Call {
	var calls []Call
	for _, record := range openCalls {
		if !record.IsUnderWay {
			calls = append(calls, NewCall(record))
		}
	}
	return calls
}

// standaloneFailures returns the failed events that aren't waiting for one of the uncertain calls.
// The overview shows the others under their call.
func (p problemSet) standaloneFailures() []Failure {
	isUncertain := make(map[string]bool)
	for _, c := range p.uncertainCalls {
		isUncertain[c.String()] = true
	}

	return Filter(p.failed, func(f Failure) bool { return !isUncertain[f.Call] })
}
