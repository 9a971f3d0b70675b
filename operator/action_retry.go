package operator

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/parking"
)

var retryAction = action{
	Question:    "Retry this event now?",
	Consequence: "A running instance passes it to the handler. If it succeeds, the events behind it follow.",
	Button:      "Retry it",

	successText: "The retry was requested.",
	auditPhrase: "retried the event",
	argsHelp:    parkedOrGroupArgs,
	groupAction: retryGroupName,

	kind:    kindParked,
	prepare: prepareRetry,
	apply:   applyRetry,
}

var retryGroupAction = action{
	Question:    "Retry these events now?",
	Consequence: "A running instance passes them to the handler. If they succeed, the events behind them follow.",
	Button:      "Retry them",

	successText: "A retry was requested for %s.",
	auditPhrase: "retried the event with its group",
	argsHelp:    parkedGroupArgs,

	kind:    kindGroup,
	prepare: prepareParkedGroup,
	apply:   applyRetryGroup,
}

var retryAllAction = action{
	Question: "Retry all parked events of this subscriber now?",
	Consequence: "A running instance passes them to the handler. Events with the same ordering key stay in order. " +
		"If the handler committed only a part of its work for an event, that event is left out, " +
		"because you must repair it first.",
	Button: "Retry all",

	successText: "A retry was requested for %s.",
	auditPhrase: "retried the event with all others",
	argsHelp:    "a subscriber ID that has parked events; if status lists none for yours, no retry is needed",

	kind:    kindAllParked,
	prepare: prepareRetryAll,
	apply:   applyRetryAll,
}

func prepareRetry(ctx context.Context, store Store, c *change) error {
	if err := prepareParkedEvent(ctx, store, c); err != nil {
		return err
	}

	if !c.Parked.MayRetry() {
		return fmt.Errorf("%w: the event waits behind an earlier one with the same ordering key; "+
			"fix and retry that one", errRefused)
	}
	return nil
}

func applyRetry(ctx context.Context, store Store, c *change) (bool, error) {
	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.Retry(ctx, c.Parked.ID)
	})
}

func applyRetryGroup(ctx context.Context, store Store, c *change) (bool, error) {
	if err := c.recordRetryStart(ctx, store); err != nil {
		return false, err
	}

	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.RetryGroup(ctx, c.execution.token)
	})
}

func prepareRetryAll(ctx context.Context, store Store, c *change) error {
	stats, err := queryParking(store, func(table *parking.Table) (parking.Stats, error) {
		return findParkingStats(ctx, table, c.Owner)
	})
	if err != nil {
		return err
	}
	if stats.Events <= 0 {
		return errNothingToChange
	}

	c.Parking = &stats
	c.Owner = stats.Name
	return nil
}

func applyRetryAll(ctx context.Context, store Store, c *change) (bool, error) {
	if err := c.recordRetryStart(ctx, store); err != nil {
		return false, err
	}

	changed, err := c.updateParked(store, func(table *parking.Table) (int64, error) {
		return table.RetryAll(ctx, c.Owner)
	})
	if err != nil {
		return changed, err
	}
	if !changed {
		return false, fmt.Errorf("%w: no event is left, except half-committed ones; "+
			"repair and retry those one by one", errRefused)
	}
	return true, nil
}

// recordRetryStart reads the database's clock before a bulk retry, so that the web UI can count the
// events that fail after it.
func (c *change) recordRetryStart(ctx context.Context, store Store) error {
	// Only the time is needed, so a cutoff of 0 leaves no events to count.
	progress, err := internalTable(store).Progress(ctx, c.Owner, 0)
	if err != nil {
		return err
	}

	c.execution.retryStartMicros = progress.Now
	return nil
}

// startedSingleRetry reports whether an executed change scheduled a retry of c.Parked. A correction
// does so too, unless the event is waiting behind another.
func (c *change) startedSingleRetry() bool {
	if c.Correction != nil {
		return c.Parked.MayRetry()
	}
	return c.ActionName == retryName
}

// startedBulkRetry reports whether an executed change scheduled a retry of a group, or of all a
// handler's events.
func (c *change) startedBulkRetry() bool {
	return c.ActionName == retryGroupName || c.ActionName == retryAllName
}

// areRetriesPaused reports whether the handler that parks its events under parkingName is paused.
// It ignores errors, because the result only adds a hint about a retry that is already stored.
func areRetriesPaused(ctx context.Context, store Store, parkingName string) bool {
	table, err := parking.TableOf(store)
	if err != nil {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, sectionTimeout)
	defer cancel()

	// Pauses are stored by subscriber ID, which may differ from the parking name. Each parked event
	// has both.
	events, _ := table.List(ctx, parking.Query{Name: parkingName, Limit: 1})
	if len(events) == 0 {
		return false
	}

	record, _ := store.Lookup(ctx, pauseKey(events[0].SubscriberID))
	return record != nil
}
