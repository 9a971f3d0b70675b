package change

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// UndoNewWritesHint ends every error after which the handler may process more events. If their
// claims are later deleted without their writes being undone, those events are applied twice.
const UndoNewWritesHint = "If you've already undone the handler's writes, " +
	"also undo any that it has made since then before you run this command again"

var errNoTables = fmt.Errorf("%w: this store doesn't give access to the library's tables; "+
	"if it wraps another store, give it an Unwrap method", ErrRefused)

// ClaimRange is the set of claims that forget --since works on: those of the events that one
// handler has processed since a given time, in all shards.
type ClaimRange struct {
	SubscriberID string
	Since        time.Time

	// IsServiceStopped is the user's word that no instance is running, which stands in for a pause
	// that the database enforces.
	IsServiceStopped bool

	writer    Writer
	databases []stores.Database
}

// PrepareForgetSince returns the claims that a handler has made since a time.
func PrepareForgetSince(ctx context.Context, w Writer, subscriberID string, since time.Time) (*ClaimRange, error) {
	databases, err := databasesOf(ctx, w.store, backend.AllShards)
	if err != nil {
		return nil, err
	}
	if len(databases) == 0 {
		return nil, errNoTables
	}

	return &ClaimRange{writer: w, databases: databases, SubscriberID: subscriberID, Since: since}, nil
}

// CheckSubscriber refuses a subscriber ID that the database doesn't know, unless an earlier run may
// have deleted all its claims. Being paused proves nothing, since any ID can be paused.
func (r *ClaimRange) CheckSubscriber(ctx context.Context) error {
	store := backend.NewReader(r.writer.store)

	return backend.WithTimeout(ctx, report.ExportTimeout, func(ctx context.Context) error {
		records, err := report.ListChanges(ctx, store, r.SubscriberID, time.Time{}, report.MaxItems)
		isForget := func(record audit.Change) bool { return record.Action == forgetSinceName || record.Action == ForgetName }
		if err != nil || slices.ContainsFunc(records, isForget) {
			return err
		}
		return report.CheckSubscriberExists(ctx, store, r.SubscriberID)
	})
}

// Execute deletes the claims and logs the outcome. typedSince is the time as the user entered it.
// deleted is valid even after an error, and kept has the same meaning as for [ClaimRange.Count].
func (r *ClaimRange) Execute(ctx context.Context, user, typedSince string) (deleted, kept int64, err error) {
	deleted, kept, err = r.forget(withAuthor(ctx, r.writer.store, user, forgetSinceName))

	req := Request{ActionName: forgetSinceName, Owner: r.SubscriberID, ID: typedSince}
	r.writer.Log(ctx, user, req, err)
	return deleted, kept, err
}

// forget deletes the claims. ctx must come from [withAuthor].
func (r *ClaimRange) forget(ctx context.Context) (deleted, kept int64, err error) {
	// The check before the prompt isn't enough, since the user may have taken a long time to confirm.
	if err := r.CheckSafeToForget(ctx); err != nil {
		return 0, 0, err
	}

	// The audit record is saved first, so that it exists even if the deletion is interrupted.
	saveAuditRecordIn(ctx, r.databases[0], audit.Subject{
		SubscriberID: r.SubscriberID,
		Position:     "since " + r.Since.UTC().Format(time.RFC3339Nano),
	})

	for _, db := range r.databases {
		count, err := db.Queries.ForgetSince(ctx, r.SubscriberID, r.Since)
		deleted += count
		if err != nil {
			return deleted, 0, err
		}
	}

	remaining, kept, err := r.Count(ctx)
	if remaining > 0 {
		err = errors.New("some claims weren't deleted, because they were locked or had only just been created")
	}
	return deleted, kept, err
}

// CheckSafeToForget refuses if any event could overtake the older ones that are about to be
// replayed. An idle handler can get its next event at any moment, so only an enforced pause proves
// that it has stopped.
func (r *ClaimRange) CheckSafeToForget(ctx context.Context) error {
	store := backend.NewReader(r.writer.store)

	paused, err := report.FindPause(ctx, store, r.SubscriberID)
	if err != nil {
		return err
	}
	if paused == nil {
		return fmt.Errorf("%w: the handler isn't paused, so new events could be processed "+
			"ahead of the replayed ones; run \"%s\" first, even if the service is stopped. %s.%s",
			ErrRefused, cmdline.Format(PauseName, r.SubscriberID), UndoNewWritesHint,
			report.SuggestSubscriber(ctx, store, r.SubscriberID))
	}
	if !paused.IsEnforced && !r.IsServiceStopped {
		return fmt.Errorf("%w: the handler %s If it can't, stop every instance of the service, "+
			"and add --service-stopped to this command. %s", ErrRefused, paused.State(), UndoNewWritesHint)
	}

	stats, err := store.Stats(ctx)
	if err != nil {
		return err
	}
	if slices.Contains(replayedHandlers(stats), r.SubscriberID) {
		return unfinishedReplayError(r.SubscriberID)
	}

	return r.checkNothingParked(ctx, store)
}

func (r *ClaimRange) checkNothingParked(ctx context.Context, store backend.Reader) error {
	return backend.WithParking(store, func(table backend.ParkingTable) error {
		events, err := table.List(ctx, parking.Query{SubscriberID: r.SubscriberID, Limit: 1})
		if len(events) > 0 {
			return fmt.Errorf("%w: the handler has parked events, "+
				"which would be processed ahead of the replayed ones. "+
				"If you've already undone the handler's writes, restore them first. "+
				`Then resume the handler, resolve each parked event (see "idempotency parked ID"), `+
				"and start over by pausing it again", ErrRefused)
		}
		if errors.Is(err, parked.ErrNoAccess) {
			return fmt.Errorf("%w: this database user can't see parked events; "+
				"connect as the same user as your service", ErrRefused)
		}
		return err
	})
}

// Count returns how many claims can be deleted, and how many have to stay because their returned
// messages aren't published yet.
func (r *ClaimRange) Count(ctx context.Context) (deletable, kept int64, err error) {
	for _, db := range r.databases {
		processed, unpublished, err := db.Queries.CountSince(ctx, r.SubscriberID, r.Since)
		if err != nil {
			return 0, 0, err
		}

		deletable += processed - unpublished
		kept += unpublished
	}
	return deletable, kept, nil
}

// FailedClaims is the set of claims that forget --since --final-failures works on. Unlike a
// [ClaimRange], it needs no pause: it deletes only the claims that the user has been shown, and
// their events have already been overtaken.
type FailedClaims struct {
	// Failures has each event that has failed for good, whether or not it still has that claim.
	Failures []report.FinalFailure

	writer       Writer
	subscriberID string
}

// PrepareForgetFailed returns the claims that a handler's final failures have left since a time.
func PrepareForgetFailed(ctx context.Context, w Writer, subscriberID string, since time.Time) (*FailedClaims, error) {
	store := backend.NewReader(w.store)
	if !store.HasDatabases() {
		return nil, errNoTables
	}

	failures, err := report.ReadFailedEvents(ctx, store, subscriberID, since)
	if err != nil {
		return nil, err
	}
	return &FailedClaims{Failures: failures, writer: w, subscriberID: subscriberID}, nil
}

// Execute deletes the claims and logs the outcome. It returns the number of claims that it has
// deleted, even on error. typedSince is the time as the user entered it.
func (f *FailedClaims) Execute(ctx context.Context, user, typedSince string) (int, error) {
	// Each event gets the audit record that forgetting it alone would leave.
	deleted, err := f.forget(withAuthor(ctx, f.writer.store, user, ForgetName))

	req := Request{ActionName: ForgetName, Owner: f.subscriberID}
	f.writer.Log(ctx, user, req, err, "final_failures_since", typedSince, "events", deleted)
	return deleted, err
}

func (f *FailedClaims) forget(ctx context.Context) (int, error) {
	databases, err := databasesOf(ctx, f.writer.store, backend.AllShards)
	if err != nil {
		return 0, err
	}

	stillFailed := report.InState(f.Failures, report.FinalStateFailed)
	var total int
	for _, db := range databases {
		deleted, err := db.Queries.ForgetUnchanged(ctx, report.ClaimsIn(db.Shard, stillFailed))
		total += deleted
		if err != nil {
			return total, err
		}
	}
	return total, nil
}
