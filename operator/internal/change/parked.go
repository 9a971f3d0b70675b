package change

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// prepareParkedEvent loads the parked event whose number is in the request, provided that it
// belongs to the requested handler. Every action on a single parked event starts with it.
func prepareParkedEvent(ctx context.Context, store backend.Reader, c *Change) error {
	event, err := backend.QueryParking(store, func(table backend.ParkingTable) (*report.ParkedEvent, error) {
		event, err := report.FindParked(ctx, table, backend.ParseNumber(c.ID))
		if event == nil || !event.BelongsTo(c.Owner) {
			// Unless the query failed, err is nil, and the missing event is reported below.
			return nil, err
		}
		return event, event.LoadNeighbors(ctx, table)
	})
	if err != nil {
		return err
	}
	if event == nil {
		return ErrNothingToChange
	}

	c.Parked = event
	return nil
}

// prepareParkedGroup loads a group of parked events. If the user named the handler by its
// subscriber ID, Owner becomes the handler's parking name, which later queries need.
func prepareParkedGroup(ctx context.Context, store backend.Reader, c *Change) error {
	group, err := backend.QueryParking(store, func(table backend.ParkingTable) (*report.ParkedGroup, error) {
		return report.FindParkedGroup(ctx, table, c.Owner, c.ID)
	})
	if err != nil {
		return err
	}
	if group == nil {
		return ErrNothingToChange
	}

	c.ParkedGroup = group
	c.Owner = group.Name
	return nil
}

// updateParked runs update on the parking table, and records how many events it changed. Its
// results are those of an [applyFunc].
func (c *Change) updateParked(store Store, update func(table *parking.Table) (int64, error)) (bool, error) {
	table, err := parking.TableOf(store)
	if err != nil {
		return false, err
	}

	c.Execution.Events, err = update(table)
	return c.Execution.Events > 0, err
}

// updateParkedGroup is [Change.updateParked] for the events that the confirmed token selects.
func (c *Change) updateParkedGroup(
	ctx context.Context, store Store, update func(*parking.Table, context.Context, string) (int64, error),
) (bool, error) {
	token, err := backend.QueryParking(c.reader, func(table backend.ParkingTable) (string, error) {
		return report.ResolveToken(ctx, table, c.Execution.token)
	})
	if err != nil || token == "" {
		return false, err
	}

	return c.updateParked(store, func(table *parking.Table) (int64, error) {
		return update(table, ctx, token)
	})
}

// internalTable gives access to the methods that [parking.Table] doesn't export. The caller must
// already know that the store supports parking.
func internalTable(store Store) parked.Table {
	parkingStore, _ := stores.Find[parked.Store](store)
	return parkingStore.ParkingTable()
}

// ResolveID returns the request's ID in the form that its action expects. For a parked event,
// that's the event's number.
func ResolveID(ctx context.Context, store backend.Reader, req Request) (string, error) {
	if kind := Actions[req.ActionName].kind; kind != kindParked && kind != kindKey {
		return req.ID, nil
	}

	return backend.QueryWithTimeout(ctx, changeTimeout, func(ctx context.Context) (string, error) {
		return backend.QueryParking(store, func(table backend.ParkingTable) (string, error) {
			return findParkedNumber(ctx, table, req.Owner, req.ID)
		})
	})
}

// findParkedNumber returns the number of the handler's parked event that has id as its number or
// event ID. It returns "" if no event matches, and refuses to choose if several do.
func findParkedNumber(ctx context.Context, table backend.ParkingTable, owner, id string) (string, error) {
	if id == "" {
		return "", nil
	}

	candidates, err := report.ListParked(ctx, table, parking.Query{EventID: id, Limit: report.MaxParked})
	if err != nil {
		return "", err
	}

	byNumber, err := report.FindParked(ctx, table, backend.ParseNumber(id))
	if err != nil {
		return "", err
	}
	if byNumber != nil && byNumber.EventID != id {
		candidates = slices.Insert(candidates, 0, *byNumber)
	}

	events := report.Filter(candidates, func(e report.ParkedEvent) bool { return e.BelongsTo(owner) })
	if len(events) == 0 {
		return "", nil
	}
	if len(events) > 1 {
		return "", fmt.Errorf("%w: %d parked events have this ID or number; pass one of these numbers instead:%s",
			ErrRefused, len(events), numberedChoices(events))
	}
	return strconv.FormatInt(events[0].ID, 10), nil
}

// numberedChoices lists parked events that share an ID, so that the user can pick one by its
// number.
func numberedChoices(events []report.ParkedEvent) string {
	var list strings.Builder
	for _, e := range report.FirstPage(events) {
		fmt.Fprintf(&list, "\n  %s  %s, %s: %s",
			e.NumberArg(), report.EventName(e.EventID), e.Label(), display.Summary(e.Error))
	}
	return list.String()
}
