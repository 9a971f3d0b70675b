package operator

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/parking"
)

// checkSpelling refuses a known subscriber ID that is mistyped, because a pause or a skip would be stored and have no effect.
func checkSpelling(ctx context.Context, s Store, c *change) error {
	if known, err := knownSubscribers(ctx, s); err == nil && !slices.Contains(known, c.Of) {
		if meant := meantBy(c.Of, known); len(meant) > 0 {
			return fmt.Errorf("%w: the subscriber ID %q is unknown; if you mean %s, enter exactly that", errRefused, c.Of, strings.Join(meant, " or "))
		}
		// A new handler has left no trace yet, so this is only a caution.
		c.Caution = unknownSubscriber
	}
	return nil
}

// knownSubscribers returns the subscriber IDs that have claims, failed events or parked events. It ignores errors of the last two,
// because a pause or a skip needs only the table of claims.
func knownSubscribers(ctx context.Context, s Store) (ids []string, _ error) {
	stats, err := s.Stats(ctx)
	for _, stat := range stats {
		ids = append(ids, stat.SubscriberID)
	}
	ctx, cancel := context.WithTimeout(ctx, partTimeout)
	defer cancel()
	failed, _, _ := readFailed(ctx, s, "", maxItems)
	for _, f := range failed {
		ids = append(ids, f.SubscriberID)
	}
	_ = onParking(s, func(*parking.Table) error {
		names, err := innerTable(s).Names(ctx)
		for _, name := range names {
			ids = append(ids, name.SubscriberID)
		}
		return err
	})
	slices.Sort(ids)
	return slices.DeleteFunc(slices.Compact(ids), func(id string) bool { return id == "" || pause.Owns(id) }), err
}

// meantBy returns the known IDs, in quotes, that differ from the typed one only in their prefix or in white space around it.
func meantBy(typed string, known []string) (meant []string) {
	for _, id := range known {
		prefix, ok := strings.CutSuffix(id, strings.TrimSpace(typed))
		// Dashes and underscores also join the words of a name, so they end a prefix only if all IDs have it.
		separators := ".:/-_"
		if slices.ContainsFunc(known, func(other string) bool { return !strings.HasPrefix(other, prefix) }) {
			separators = ".:/"
		}
		if ok && (prefix == "" || strings.TrimRight(prefix, separators) != prefix) {
			meant = append(meant, strconv.Quote(id))
		}
	}
	return meant
}
