package operator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/parking"
)

var errNoTables = fmt.Errorf("%w: this store doesn't give access to the library's tables; "+
	"if it wraps another store, give it an Unwrap method", errRefused)

// claimRange is the set of claims that forget --since works on: those of the events that one
// handler has processed since a given time, in all shards.
type claimRange struct {
	store        Store
	databases    []stores.Database
	subscriberID string
	since        time.Time
}

type claimCounts struct {
	deletable int64

	// kept counts the claims that have to stay because their returned messages aren't published
	// yet.
	kept int64
}

type forgetResult struct {
	// deleted is valid even after an error.
	deleted int64

	// kept has the same meaning as in [claimCounts].
	kept int64
}

func newClaimRange(ctx context.Context, store Store, subscriberID string, since time.Time) (*claimRange, error) {
	databases, err := databasesOf(ctx, store, allShards)
	if err != nil {
		return nil, err
	}
	if len(databases) == 0 {
		return nil, errNoTables
	}

	return &claimRange{store: store, databases: databases, subscriberID: subscriberID, since: since}, nil
}

// forget deletes the claims. ctx must come from [withAuthor].
func (r *claimRange) forget(ctx context.Context) (forgetResult, error) {
	var result forgetResult

	// The check before the prompt isn't enough. The user may have taken a long time to confirm, and
	// that check relied on the local clock.
	if _, err := waitUntilStopped(ctx, r.store, r.subscriberID); err != nil {
		return result, err
	}
	if _, err := r.checkSafeToForget(ctx); err != nil {
		return result, err
	}

	// The audit record is saved first, so that it exists even if the deletion is interrupted.
	saveAuditRecordIn(ctx, r.databases[0], audit.Subject{
		SubscriberID: r.subscriberID,
		Position:     "since " + r.since.UTC().Format(time.RFC3339Nano),
	})

	for _, db := range r.databases {
		deleted, err := db.Queries.ForgetSince(ctx, r.subscriberID, r.since)
		result.deleted += deleted
		if err != nil {
			return result, err
		}
	}

	remaining, err := r.count(ctx)
	if err != nil {
		return result, err
	}
	result.kept = remaining.kept

	if remaining.deletable > 0 {
		return result, errors.New("some claims weren't deleted, because they were locked or had only just been created")
	}
	return result, nil
}

// checkSafeToForget returns the handler's pause, or refuses if any event could overtake the older
// ones that are about to be replayed. An idle handler can get its next event at any moment, so only
// a pause proves that it has stopped.
func (r *claimRange) checkSafeToForget(ctx context.Context) (*pausedHandler, error) {
	paused, err := findPause(ctx, r.store, r.subscriberID)
	if err != nil {
		return nil, err
	}
	if paused == nil {
		return nil, fmt.Errorf("%w: the handler isn't paused, so new events could be processed "+
			"ahead of the replayed ones; run \"%s\" first, even if the service is stopped. %s.%s",
			errRefused, cmdline.Format(pauseName, r.subscriberID), undoNewWritesHint,
			suggestSubscriber(ctx, r.store, r.subscriberID))
	}
	if !paused.hasStopped() {
		return nil, fmt.Errorf("%w: the handler %s Wait until the handler has stopped. %s",
			errRefused, paused.State(), undoNewWritesHint)
	}

	if err := r.checkNothingParked(ctx); err != nil {
		return nil, err
	}
	return paused, nil
}

func (r *claimRange) checkNothingParked(ctx context.Context) error {
	return withParking(r.store, func(table *parking.Table) error {
		events, err := table.List(ctx, parking.Query{SubscriberID: r.subscriberID, Limit: 1})
		if len(events) > 0 {
			return fmt.Errorf("%w: the handler has parked events, "+
				"which would be processed ahead of the replayed ones. "+
				"If you've already undone the handler's writes, restore them first. "+
				`Then resume the handler, resolve each parked event (see "idempotency parked ID"), `+
				"and start over by pausing it again", errRefused)
		}
		if errors.Is(err, parked.ErrNoAccess) {
			return fmt.Errorf("%w: this database user can't see parked events; "+
				"connect as the same user as your service", errRefused)
		}
		return err
	})
}

func (r *claimRange) count(ctx context.Context) (claimCounts, error) {
	var counts claimCounts
	for _, db := range r.databases {
		processed, unpublished, err := db.Queries.CountSince(ctx, r.subscriberID, r.since)
		if err != nil {
			return claimCounts{}, err
		}

		counts.deletable += processed - unpublished
		counts.kept += unpublished
	}
	return counts, nil
}
