package change

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
	"github.com/watermill-idempotency/idempotency/internal/tables/ledger"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// purgeCallsName is how the CLI's purge-calls appears in the audit log. It has no entry in
// [Actions].
const purgeCallsName = "purge-calls"

// OldCalls is the set of call records that purge-calls works on, in all shards.
//
// A record doesn't say which events need it. So the clock stops for all records while any event is
// unfinished: their age is counted back from the moment at which that event was left unfinished.
type OldCalls struct {
	// Cutoff is the time before which a call counts as old.
	Cutoff time.Time

	// HeldBy completes the sentence "The age is counted back from when ...". It's empty if no event
	// is unfinished.
	HeldBy string

	name      string
	age       time.Duration
	writer    Writer
	databases []stores.Database
}

// PreparePurgeCalls returns the records of a call name that have been unneeded for longer than age.
func PreparePurgeCalls(ctx context.Context, w Writer, name string, age time.Duration) (*OldCalls, error) {
	if name == "" || !backend.IsStorable(name) {
		return nil, ErrNothingToChange
	}

	databases, err := databasesOf(ctx, w.store, backend.AllShards)
	if err != nil {
		return nil, err
	}
	if len(databases) == 0 {
		return nil, errNoTables
	}

	o := &OldCalls{name: name, age: age, writer: w, databases: databases}
	if err := backend.WithTimeout(ctx, report.ExportTimeout, o.checkName); err != nil {
		return nil, err
	}
	return o, backend.WithTimeout(ctx, report.ExportTimeout, o.findCutoff)
}

// checkName refuses a name that has no records, unless an earlier purge may have deleted them all.
// Each purge renews that evidence in the audit log, and a refused one leaves none.
func (o *OldCalls) checkName(ctx context.Context) error {
	isPurge := func(record audit.Change) bool { return record.Action == purgeCallsName }

	for _, db := range o.databases {
		if hasCalls, err := db.Calls.HasCalls(ctx, o.name); hasCalls || err != nil {
			return err
		}
		if records, err := db.Audit.Find(ctx, o.name, report.MaxItems); slices.ContainsFunc(records, isPurge) || err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: no calls are named %q, and none have been purged before; "+
		"check that this is the Name of your idempotency.Call, and that the call has been made", ErrRefused, o.name)
}

// Count returns what [OldCalls.Execute] would do.
func (o *OldCalls) Count(ctx context.Context) (ledger.PurgeCount, error) {
	return o.purge(ctx, true)
}

// Execute deletes the records and logs the outcome. The counts are valid even after an error.
func (o *OldCalls) Execute(ctx context.Context, user string) (ledger.PurgeCount, error) {
	// The user may have taken a long time to confirm.
	if err := backend.WithTimeout(ctx, report.ExportTimeout, o.findCutoff); err != nil {
		return ledger.PurgeCount{}, err
	}
	position := "before " + o.Cutoff.UTC().Format(time.RFC3339)

	// The audit record is saved first, so that it exists even if the deletion is interrupted.
	ctx = withAuthor(ctx, o.writer.store, user, purgeCallsName)
	saveAuditRecordIn(ctx, o.databases[0], audit.Subject{EventID: o.name, Position: position})

	count, err := o.purge(ctx, false)
	o.writer.Log(ctx, user, Request{ActionName: purgeCallsName, Owner: o.name, ID: position}, err, "calls", count.Deleted)
	return count, err
}

func (o *OldCalls) purge(ctx context.Context, isDryRun bool) (total ledger.PurgeCount, _ error) {
	for _, db := range o.databases {
		count, err := db.Calls.PurgeCalls(ctx, o.name, o.Cutoff, isDryRun)
		total.Deleted += count.Deleted
		total.Kept += count.Kept
		if err != nil {
			return total, err
		}
	}
	return total, nil
}

// findCutoff moves Cutoff back past all unfinished events. It fails unless it can see all of them.
func (o *OldCalls) findCutoff(ctx context.Context) error {
	for _, db := range o.databases {
		// The local clock could be wrong by any amount.
		now, err := db.Calls.Now(ctx)
		if err != nil {
			return err
		}
		o.countBackFrom(now, "")

		if err := o.keepForReplays(ctx, db, now); err != nil {
			return err
		}
	}

	store := backend.NewReader(o.writer.store)
	for _, keep := range []func(context.Context, backend.Reader) error{
		o.keepForFailures, o.keepForParked, o.keepForPauses, o.keepForOpenCalls,
	} {
		if err := keep(ctx, store); err != nil {
			return err
		}
	}
	return nil
}

// countBackFrom keeps the calls that weren't yet old at the given time.
func (o *OldCalls) countBackFrom(at time.Time, reason string) {
	if cutoff := at.Add(-o.age); o.Cutoff.IsZero() || cutoff.Before(o.Cutoff) {
		o.Cutoff, o.HeldBy = cutoff, display.Line(reason)
	}
}

// keepForReplays covers the events that a handler is catching up on after a forget or a resume.
// Nothing shows when it has finished, so it gets as long as the age for that.
func (o *OldCalls) keepForReplays(ctx context.Context, db stores.Database, now time.Time) error {
	replays, err := db.Queries.ListReplays(ctx, now.Add(-o.age))
	for _, r := range replays {
		if pausedAt, err := time.Parse(audit.PausedSince, r.Position); err == nil {
			o.countBackFrom(pausedAt, r.SubscriberID+" was paused")
			continue
		}

		if since, err := time.Parse("since "+time.RFC3339, r.Position); err == nil {
			o.countBackFrom(since, "a recent replay of "+r.SubscriberID+" starts")
		}
		o.countBackFrom(r.ChangedAt, "an event of "+r.SubscriberID+" was forgotten")
	}
	return err
}

func (o *OldCalls) keepForFailures(ctx context.Context, store backend.Reader) error {
	// The failure log limits its own size.
	failures, err := store.Failed(ctx, report.AnyEventID, math.MaxInt32)
	for _, f := range failures {
		o.countBackFrom(f.FailedAt, "the event "+f.String()+" failed")
	}

	if i := slices.IndexFunc(failures, mayHaveFailedEarlier); i >= 0 {
		return fmt.Errorf("%w: the failed event %q of %s may need a call of any age, "+
			"because the time of its first failure isn't stored; "+
			`replay the failed events that "idempotency status" lists, or dismiss those that you'll never replay`,
			ErrRefused, failures[i].EventID, display.Line(failures[i].SubscriberID))
	}
	return err
}

// mayHaveFailedEarlier reports whether an entry stands for a handler's failure before FailedAt. A
// conflict and a message without an ID are rejected before the handler runs.
func mayHaveFailedEarlier(f idempotency.FailedEvent) bool {
	isRepeated := f.Times > 1 && f.EventID != "" && f.Outcome != idempotency.Conflict
	return isRepeated || f.EventID == failurelog.OverflowID
}

func (o *OldCalls) keepForParked(ctx context.Context, store backend.Reader) error {
	return backend.WithParking(store, func(table backend.ParkingTable) error {
		// The list begins with the oldest event, even if run-first has put it behind another.
		events, err := table.List(ctx, parking.Query{Limit: 1})
		if backend.IsParkingForbidden(err) {
			return fmt.Errorf("%w: this database user can't see whether parked events need the calls; "+
				"grant it select on idempotency_parked", ErrRefused)
		}

		for _, e := range events {
			o.countBackFrom(e.ParkedAt, "the event "+e.SubscriberID+"/"+e.EventID+" was parked")
		}
		return err
	})
}

func (o *OldCalls) keepForPauses(ctx context.Context, store backend.Reader) error {
	stats, err := store.Stats(ctx)
	for _, s := range stats {
		if subscriberID, isPause := strings.CutPrefix(s.SubscriberID, pause.Prefix); isPause {
			o.countBackFrom(s.Oldest, subscriberID+" was paused")
		}
	}
	return err
}

// keepForOpenCalls covers an event that waits for one call and has made others before it. The
// event's failure may have been dismissed, or deleted by the retention.
func (o *OldCalls) keepForOpenCalls(ctx context.Context, store backend.Reader) error {
	calls, err := store.OpenCalls(ctx, "", 0, 1)
	for _, c := range calls {
		o.countBackFrom(c.BegunAt, "the call "+c.String()+" began, which has no response")
	}
	return err
}
