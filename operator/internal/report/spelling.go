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
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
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
		if id != typed && IsSimilar(typed, id) && !slices.Contains(similar, id) {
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
		if pause.Owns(stat.SubscriberID) || !IsSimilar(typed, stat.SubscriberID) {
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
	return slices.DeleteFunc(ids, func(id string) bool { return id == "" || !IsSimilar(typed, id) })
}

// IsSimilar reports whether two IDs differ only in case, separators, whitespace, a prefix, a suffix
// or one typo.
func IsSimilar(a, b string) bool {
	// A prefix doesn't have to end with a separator.
	if a != "" && strings.HasSuffix(b, a) {
		return true
	}

	a = normalizeID(a)
	b = normalizeID(b)

	return hasExtraWords(a, b) || hasExtraWords(b, a) || isWithinOneTypo([]rune(a), []rune(b))
}

// IsTypo reports whether two IDs differ only in case, separators, whitespace or one typo.
func IsTypo(a, b string) bool {
	return isWithinOneTypo([]rune(normalizeID(a)), []rune(normalizeID(b)))
}

// normalizeID returns the words of an ID in lower case, with one space between them.
func normalizeID(id string) string {
	words := strings.FieldsFunc(strings.ToLower(id), func(r rune) bool {
		return strings.ContainsRune(" .:/-_", r) || display.IsInvisible(r)
	})
	return strings.Join(words, " ")
}

// hasExtraWords reports whether id consists of base with more words either before or after it.
func hasExtraWords(id, base string) bool {
	return strings.HasSuffix(id, " "+base) || strings.HasPrefix(id, base+" ")
}

// isWithinOneTypo allows one missing, extra or wrong character, or two swapped ones.
func isWithinOneTypo(a, b []rune) bool {
	// Strip the common prefix and suffix, leaving only the part that differs.
	for len(a) > 0 && len(b) > 0 && a[0] == b[0] {
		a = a[1:]
		b = b[1:]
	}
	for len(a) > 0 && len(b) > 0 && a[len(a)-1] == b[len(b)-1] {
		a = a[:len(a)-1]
		b = b[:len(b)-1]
	}

	if len(a) == 2 && len(b) == 2 {
		return a[0] == b[1] && a[1] == b[0]
	}
	return len(a) <= 1 && len(b) <= 1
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
