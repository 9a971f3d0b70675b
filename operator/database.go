package operator

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// allShards makes [stores.Gather] query every database, rather than only the one that an event
	// ID or operation key belongs to.
	allShards = ""

	// databaseNameTimeout is short because the name is read last, when the user may already have
	// waited for an unresponsive database.
	databaseNameTimeout = time.Second
)

// withTimeout runs do with a deadline. If do fails after the deadline, its error is replaced with
// one that tells the user what to look for. Refusals are kept, since they already say what to do.
func withTimeout(ctx context.Context, timeout time.Duration, do func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	err := do(ctx)
	if err == nil || errors.Is(err, errRefused) {
		return err
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("the database took longer than %v to respond; check for a locked table or heavy load",
			timeout)
	}
	return err
}

// queryWithTimeout is [withTimeout] for a function that returns a value. A partial value is
// returned along with the error.
func queryWithTimeout[T any](
	ctx context.Context, timeout time.Duration, query func(ctx context.Context) (T, error),
) (T, error) {
	var value T
	err := withTimeout(ctx, timeout, func(ctx context.Context) error {
		var err error
		value, err = query(ctx)
		return err
	})
	return value, err
}

// databasesOf returns the database that an event ID or operation key belongs to, or every database
// if routingID is [allShards]. A custom store has none.
func databasesOf(ctx context.Context, store Store, routingID string) ([]stores.Database, error) {
	return stores.Gather(ctx, store, routingID, func(_ context.Context, db stores.Database) ([]stores.Database, error) {
		return []stores.Database{db}, nil
	})
}

// readDatabaseName returns the name of the store's database, or a list of names if the store is
// sharded. The name is empty for a custom store, and incomplete after an error.
func readDatabaseName(ctx context.Context, store Store) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, databaseNameTimeout)
	defer cancel()

	names, err := stores.Gather(ctx, store, allShards, func(ctx context.Context, db stores.Database) ([]string, error) {
		name, err := db.Queries.Name(ctx)
		if db.Shard != "" {
			name = db.Shard + ": " + name
		}
		return []string{name}, err
	})
	return display.Truncate(strings.Join(names, "; "), display.MaxSummary), err
}

// isUnreachable reports whether all of the store's databases fail a query that needs no table.
func isUnreachable(ctx context.Context, store Store) bool {
	ctx, cancel := context.WithTimeout(ctx, sectionTimeout)
	defer cancel()

	responses, err := stores.Gather(ctx, store, allShards, func(ctx context.Context, db stores.Database) ([]string, error) {
		return db.Tables.ReadStrings(ctx, "select 1")
	})
	return err != nil && len(responses) == 0
}

// countClaims counts the claims that a handler made in a period, across all shards. The count is
// exact until it reaches limit. For a custom store, it's 0.
func countClaims(ctx context.Context, store Store, subscriberID string, from, to time.Time, limit int) (int, error) {
	counts, err := stores.Gather(ctx, store, allShards, func(ctx context.Context, db stores.Database) ([]int, error) {
		return db.Queries.CountUpTo(ctx, subscriberID, from, to, limit)
	})

	total := 0
	for _, count := range counts {
		total += count
	}
	return total, err
}

// isStorable reports whether a database accepts text as a string. Other text can't match anything,
// and querying for it would return an error rather than an empty result.
func isStorable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsRune(text, 0)
}

// parseNumber returns 0 if text isn't a number, and the nearest int64 if it's out of range. No
// parked event or outbox message has such a number, so bad input simply matches nothing.
func parseNumber(text string) int64 {
	number, _ := strconv.ParseInt(text, 10, 64)
	return number
}
