package operator

import (
	"context"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// failureGroup holds one handler's failures that have similar errors, newest first. Its methods
// expect at least one failure.
type failureGroup []failure

// groupFailures groups a list of failures. The groups are in the order of their first appearance.
func groupFailures(failed []failure) []failureGroup {
	type groupKey struct {
		subscriberID string
		groupID      string
	}

	var groups []failureGroup
	indexes := make(map[groupKey]int)
	for _, f := range failed {
		key := groupKey{subscriberID: f.SubscriberID, groupID: f.Group}

		i, exists := indexes[key]
		if !exists {
			i = len(groups)
			indexes[key] = i
			groups = append(groups, nil)
		}
		groups[i] = append(groups[i], f)
	}
	return groups
}

// ungrouped puts each failure in a group of its own, so that a list shows every event.
func ungrouped(failed []failure) []failureGroup {
	groups := make([]failureGroup, len(failed))
	for i, f := range failed {
		groups[i] = failureGroup{f}
	}
	return groups
}

// findFailureGroup returns the members of a group that are among the newest limit failures, or nil.
func findFailureGroup(ctx context.Context, store reader, subscriberID, groupID string, limit int) (failureGroup, error) {
	failed, err := listFailures(ctx, store, anyEventID, limit)
	group := filter(failed, func(f failure) bool {
		return f.SubscriberID == subscriberID && f.Group == groupID
	})
	return group, err
}

// Oldest returns the event that represents the group in lists.
func (g failureGroup) Oldest() failure {
	return g[len(g)-1]
}

// State says in a few words where the group's messages are.
func (g failureGroup) State() string {
	if slices.ContainsFunc(g, failure.isLooping) {
		return "keeps coming back"
	}
	return "probably dead-lettered"
}

// Errors counts the group's distinct errors, in the same form as for a group of parked events.
func (g failureGroup) Errors() parked.Errors {
	counts := make(map[string]int64)
	for _, f := range g {
		counts[f.Error]++
	}
	return parked.ListErrors(counts, perPage)
}

// token identifies the group's current members by their count and the time of the newest failure.
// The subscriber ID is hex-encoded, since it may contain dots.
func (g failureGroup) token() string {
	newest := g[0]
	name := hex.EncodeToString([]byte(newest.SubscriberID))
	cutoff := fmt.Sprintf("%d-%d", newest.FailedAt.UnixNano(), len(g))
	return formatToken(name, cutoff, newest.Group)
}

// coveredBy returns the events that were already in the group when token was issued. A malformed
// token covers none.
func (g failureGroup) coveredBy(token string) []failure {
	var (
		subscriberID string // Only skipped over, since checkToken has compared it.
		cutoff       int64
		count        int64
	)
	if _, err := fmt.Sscanf(token, "%x.%d-%d.", &subscriberID, &cutoff, &count); err != nil {
		return nil
	}

	covered := filter(g, func(f failure) bool { return f.FailedAt.UnixNano() <= cutoff })

	// A slow commit can add a failure from before the cutoff. There's then no telling which events
	// the user saw.
	if int64(len(covered)) > count {
		return nil
	}
	return covered
}
