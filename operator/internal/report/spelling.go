package report

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/spelling"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
)

// SuggestSubscriber returns a line to add to a failed command's output if the user seems to have
// mistyped a subscriber ID or left out its prefix. Otherwise, it returns "".
func SuggestSubscriber(ctx context.Context, store backend.Reader, typed string) string {
	// A suggestion is optional, so it makes do with whatever can be read.
	stats, _ := backend.QueryWithTimeout(ctx, SectionTimeout, store.Stats)
	similar := SimilarSubscribers(ctx, store, stats, typed)
	if slices.Contains(similar, typed) {
		return ""
	}

	// A new handler can be paused before it has processed anything.
	for _, paused := range pausesIn(stats) {
		id := paused.SubscriberID
		if id != typed && spelling.IsSimilar(typed, id) && !slices.Contains(similar, id) {
			similar = append(similar, id)
		}
	}

	if len(similar) == 0 {
		return ""
	}
	return "\n" + SimilarIDsHint(similar)
}

// SimilarIDsHint asks whether the user meant one of the given subscriber IDs.
func SimilarIDsHint(similar []string) string {
	var quoted []string
	for _, id := range FirstPage(similar) {
		quoted = append(quoted, strconv.Quote(id))
	}
	return fmt.Sprintf("Did you mean %s? A similar ID may belong to a different handler, "+
		"so check your service's code or logs to be sure.", strings.Join(quoted, " or "))
}

// SimilarSubscribers returns the IDs of real handlers that equal or resemble the typed ID. It
// ignores errors, because a pause or a skip needs only the table of claims.
func SimilarSubscribers(
	ctx context.Context, store backend.Reader, stats []idempotency.SubscriberStats, typed string,
) []string {
	ctx, cancel := context.WithTimeout(ctx, SectionTimeout)
	defer cancel()

	var ids []string
	for _, stat := range stats {
		if pause.Owns(stat.SubscriberID) || !spelling.IsSimilar(typed, stat.SubscriberID) {
			continue
		}

		// A mistyped skip leaves a claim too, so only a processed event proves that the handler
		// exists.
		lastProcessed, _ := readLastProcessed(ctx, store, stat.SubscriberID, stat.Newest)
		if !lastProcessed.IsZero() {
			ids = append(ids, stat.SubscriberID)
		}
	}

	failed, _ := ListFailures(ctx, store, AnyEventID, MaxItems)
	for _, f := range failed {
		ids = append(ids, f.SubscriberID)
	}

	names, _ := listParkingNames(ctx, store)
	for _, name := range names {
		ids = append(ids, name.SubscriberID)
	}

	slices.Sort(ids)
	ids = slices.Compact(ids)
	return slices.DeleteFunc(ids, func(id string) bool { return id == "" || !spelling.IsSimilar(typed, id) })
}

// CheckSubscriberExists returns an error unless the handler has claims or failed events, or has
// ever run with parking. It keeps a mistyped ID from looking like an empty result.
func CheckSubscriberExists(ctx context.Context, store backend.Reader, id string) error {
	stats, statsErr := store.Stats(ctx)
	failed, failuresErr := ListFailures(ctx, store, AnyEventID, MaxItems)
	names, parkingErr := listParkingNames(ctx, store)

	hasClaims := StatsOf(stats, id).Claims > 0
	hasFailures := slices.ContainsFunc(failed, func(f Failure) bool { return f.SubscriberID == id })
	hasParking := slices.ContainsFunc(names, func(name parked.Name) bool {
		subscriberID := cmp.Or(name.SubscriberID, name.Name)
		return name.Name == id || subscriberID == id
	})
	if hasClaims || hasFailures || hasParking {
		return nil
	}

	// The handler may be in a table that couldn't be read.
	if err := cmp.Or(statsErr, failuresErr, parkingErr); err != nil {
		return err
	}
	return fmt.Errorf(`subscriber ID %q wasn't found in this database; run "idempotency status" to list the IDs.%s`,
		id, SuggestSubscriber(ctx, store, id))
}
