package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// failure is a failed event that is not parked, so the broker has its message.
type failure struct {
	idempotency.FailedEvent
	// Call is the ID of the call that caused the failure, or "".
	Call string
	// Group is the same for errors that differ only in IDs and numbers.
	Group string

	// callAdvice says what to do about Call. It is empty in lists.
	callAdvice string
}

// readFailed returns failed events, and reports whether the store keeps them. Older tables do not.
func readFailed(ctx context.Context, s Store, eventID string, limit int) (_ []failure, areKept bool, _ error) {
	log := failureLogOf(s)
	if log == nil {
		return nil, false, nil
	}
	events, err := log.Failed(ctx, eventID, limit)
	if errors.Is(err, errors.ErrUnsupported) {
		return nil, false, nil
	}
	failed := make([]failure, len(events))
	for i, e := range events {
		failed[i] = failure{FailedEvent: e, Call: fault.CallIn(e.Error), Group: parked.GroupOf(e.Error)}
		failed[i].Error = fault.ForOperators(e.Error)
	}
	return failed, true, err
}

// failureLogOf returns nil unless the store or one that it wraps keeps failures.
func failureLogOf(s Store) idempotency.FailureLog {
	log, _ := stores.Find[idempotency.FailureLog](s)
	return log
}

// IsOverflow reports whether the entry only counts the failures that a full list has dropped.
func (f failure) IsOverflow() bool { return f.EventID == failurelog.OverflowID }

// IsLooping reports whether the broker seems to redeliver the event now. A dead letter fails once for each replay. Messages without
// an ID share one entry, so their count says nothing.
func (f failure) IsLooping() bool {
	return f.EventID != "" && f.Times > 2 && time.Since(f.FailedAt) < 2*time.Minute
}

// State says where the message is.
func (f failure) State() string {
	switch {
	case f.IsOverflow():
		return fmt.Sprintf("The list of %s was full, so it dropped %s that failed. Look in the dead-letter queue.", display.Line(f.SubscriberID), display.Plural(f.Times, "older event"))
	case f.IsLooping():
		return "This event keeps coming back and failing, so it may block its partition or queue now."
	}
	return "This event failed " + display.Ago(f.FailedAt) + " and has not failed since. Look for its payload in the dead-letter queue."
}

// Advice says how to get the event processed.
func (f failure) Advice() string {
	next := "Then move the message back to its topic with Watermill's Requeuer. With parking, you could see and retry it here."
	if f.IsLooping() {
		next = "The next delivery then succeeds. With parking, it would only block events with the same ordering key."
	}
	switch {
	case f.callAdvice != "":
		return f.callAdvice + " " + next
	case f.Outcome == idempotency.Conflict:
		return conflict(f.Error, "take it off the list")
	}
	return "Fix the cause of the error. " + next
}

// failureGroup has the failures of one subscriber with similar errors, newest first. It is never empty.
type failureGroup []failure

// groupFailures keeps the order of the newest failures.
func groupFailures(failed []failure) (groups []failureGroup) {
	places := make(map[[2]string]int)
	for _, f := range failed {
		key := [2]string{f.SubscriberID, f.Group}
		if _, exists := places[key]; !exists {
			places[key], groups = len(groups), append(groups, nil)
		}
		groups[places[key]] = append(groups[places[key]], f)
	}
	return groups
}

func inGroup(failed []failure, subscriberID, group string) failureGroup {
	return slices.DeleteFunc(failed, func(f failure) bool { return f.SubscriberID != subscriberID || f.Group != group })
}

// Oldest returns the event that stands for the group.
func (g failureGroup) Oldest() failure { return g[len(g)-1] }

// State says in a few words where the messages are.
func (g failureGroup) State() string {
	if slices.ContainsFunc(g, failure.IsLooping) {
		return "keeps coming back"
	}
	return "probably a dead letter"
}

// Errors counts the different errors, as the table of parked events does.
func (g failureGroup) Errors() parked.Errors {
	counts := make(map[string]int64)
	for _, f := range g {
		counts[f.Error]++
	}
	return parked.ListErrors(counts, perPage)
}

// token stands for the events of the group, without those that fail later.
func (g failureGroup) token() string {
	return fmt.Sprintf("%x.%d-%d.%s", g[0].SubscriberID, g[0].FailedAt.UnixNano(), len(g), g[0].Group)
}

// seenWith returns the events that a token stands for. If a slow commit has added an older one, it returns none.
func (g failureGroup) seenWith(token string) []failure {
	var newest, count int64
	_, err := fmt.Sscanf(token, "%x.%d-%d.", new(string), &newest, &count)
	seen := slices.DeleteFunc(slices.Clone(g), func(f failure) bool { return f.FailedAt.UnixNano() > newest })
	if err != nil || int64(len(seen)) > count {
		return nil
	}
	return seen
}
