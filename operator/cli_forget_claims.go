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

// undoNewWritesHint ends every error after which the handler may process more events. If their
// claims are later deleted without their writes being undone, those events are applied twice.
const undoNewWritesHint = "If you've already undone the handler's writes, " +
	"also undo any that it has made since then before you run this command again"

var errNoTables = fmt.Errorf("%w: this store doesn't give access to the library's tables; "+
	"if it wraps another store, give it an Unwrap method", errRefused)

// claimRange is the set of claims that forget --since works on: those of the events that one
// handler has processed since a given time, in all shards.
type claimRange struct {
	writer       writer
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

// prepareForgetSince returns the claims that a handler has made since a time.
func prepareForgetSince(ctx context.Context, w writer, subscriberID string, since time.Time) (*claimRange, error) {
	databases, err := databasesOf(ctx, w.store, allShards)
	if err != nil {
		return nil, err
	}
	if len(databases) == 0 {
		return nil, errNoTables
	}

	return &claimRange{writer: w, databases: databases, subscriberID: subscriberID, since: since}, nil
}

// execute deletes the claims and logs the outcome. typedSince is the time as the user entered it.
func (r *claimRange) execute(ctx context.Context, user, typedSince string) (forgetResult, error) {
	result, err := r.forget(withAuthor(ctx, r.writer.store, user, forgetSinceName))

	req := changeRequest{ActionName: forgetSinceName, Owner: r.subscriberID, ID: typedSince}
	r.writer.logChange(ctx, user, req, err)
	return result, err
}

// forget deletes the claims. ctx must come from [withAuthor].
func (r *claimRange) forget(ctx context.Context) (forgetResult, error) {
	var result forgetResult

	// The check before the prompt isn't enough. The user may have taken a long time to confirm, and
	// that check relied on the local clock.
	if _, err := r.writer.waitUntilStopped(ctx, r.subscriberID); err != nil {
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
	store := newReader(r.writer.store)

	paused, err := findPause(ctx, store, r.subscriberID)
	if err != nil {
		return nil, err
	}
	if paused == nil {
		return nil, fmt.Errorf("%w: the handler isn't paused, so new events could be processed "+
			"ahead of the replayed ones; run \"%s\" first, even if the service is stopped. %s.%s",
			errRefused, cmdline.Format(pauseName, r.subscriberID), undoNewWritesHint,
			suggestSubscriber(ctx, store, r.subscriberID))
	}
	if !paused.hasStopped() {
		return nil, fmt.Errorf("%w: the handler %s Wait until the handler has stopped. %s",
			errRefused, paused.State(), undoNewWritesHint)
	}

	if err := r.checkNothingParked(ctx, store); err != nil {
		return nil, err
	}
	return paused, nil
}

func (r *claimRange) checkNothingParked(ctx context.Context, store reader) error {
	return withParking(store, func(table parkingTable) error {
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

// failedClaims is the set of claims that forget --since --final-failures works on. Unlike a
// [claimRange], it needs no pause: it deletes only the claims that the user has been shown, and
// their events have already been overtaken.
type failedClaims struct {
	// Failures has each event that has failed for good, whether or not it still has that claim.
	Failures []finalFailure

	writer       writer
	subscriberID string
}

// prepareForgetFailed returns the claims that a handler's final failures have left since a time.
func prepareForgetFailed(ctx context.Context, w writer, subscriberID string, since time.Time) (*failedClaims, error) {
	store := newReader(w.store)
	if !store.HasDatabases() {
		return nil, errNoTables
	}

	failures, err := readFailedEvents(ctx, store, subscriberID, since)
	if err != nil {
		return nil, err
	}
	return &failedClaims{Failures: failures, writer: w, subscriberID: subscriberID}, nil
}

// execute deletes the claims and logs the outcome. It returns the number of claims that it has
// deleted, even on error. typedSince is the time as the user entered it.
func (f *failedClaims) execute(ctx context.Context, user, typedSince string) (int, error) {
	// Each event gets the audit record that forgetting it alone would leave.
	deleted, err := f.forget(withAuthor(ctx, f.writer.store, user, forgetName))

	req := changeRequest{ActionName: forgetName, Owner: f.subscriberID}
	f.writer.logChange(ctx, user, req, err, "final_failures_since", typedSince, "events", deleted)
	return deleted, err
}

func (f *failedClaims) forget(ctx context.Context) (int, error) {
	databases, err := databasesOf(ctx, f.writer.store, allShards)
	if err != nil {
		return 0, err
	}

	stillFailed := inState(f.Failures, finalStateFailed)
	var total int
	for _, db := range databases {
		deleted, err := db.Queries.ForgetUnchanged(ctx, claimsIn(db.Shard, stillFailed))
		total += deleted
		if err != nil {
			return total, err
		}
	}
	return total, nil
}
