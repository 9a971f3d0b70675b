package operator

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/parking"
)

// prepareParkedEvent loads the parked event whose number is in the request, provided that it
// belongs to the requested handler. Every action on a single parked event starts with it.
func prepareParkedEvent(ctx context.Context, store reader, c *change) error {
	event, err := queryParking(store, func(table parkingTable) (*parkedEvent, error) {
		event, err := findParked(ctx, table, parseNumber(c.ID))
		if event == nil || !event.belongsTo(c.Owner) {
			// Unless the query failed, err is nil, and the missing event is reported below.
			return nil, err
		}
		return event, event.loadNeighbors(ctx, table)
	})
	if err != nil {
		return err
	}
	if event == nil {
		return errNothingToChange
	}

	c.Parked = event
	return nil
}

// prepareParkedGroup loads a group of parked events. If the user named the handler by its
// subscriber ID, Owner becomes the handler's parking name, which later queries need.
func prepareParkedGroup(ctx context.Context, store reader, c *change) error {
	group, err := queryParking(store, func(table parkingTable) (*parkedGroup, error) {
		return findParkedGroup(ctx, table, c.Owner, c.ID)
	})
	if err != nil {
		return err
	}
	if group == nil {
		return errNothingToChange
	}

	c.ParkedGroup = group
	c.Owner = group.Name
	return nil
}

// updateParked runs update on the parking table, and records how many events it changed. Its
// results are those of an [applyFunc].
func (c *change) updateParked(store Store, update func(table *parking.Table) (int64, error)) (bool, error) {
	table, err := parking.TableOf(store)
	if err != nil {
		return false, err
	}

	c.execution.events, err = update(table)
	return c.execution.events > 0, err
}

// internalTable gives access to the methods that [parking.Table] doesn't export. The caller must
// already know that the store supports parking.
func internalTable(store Store) parked.Table {
	parkingStore, _ := stores.Find[parked.Store](store)
	return parkingStore.ParkingTable()
}
