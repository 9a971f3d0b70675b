package report

import (
	"context"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/parking"
)

// MaxParked is the most events or groups that one query on the parking table returns. page.html
// quotes this value, and [Lists.ReachesParkedLimit] needs it to be a multiple of [PerPage].
const MaxParked = 1000

// ListParked returns the events that match query, without their details. If the query fails
// partway, it returns the events read so far along with the error.
func ListParked(ctx context.Context, table backend.ParkingTable, query parking.Query) ([]ParkedEvent, error) {
	rows, err := table.List(ctx, query)

	events := make([]ParkedEvent, len(rows))
	for i, row := range rows {
		row.Error = fault.ForOperators(row.Error)
		events[i] = ParkedEvent{Event: row}
	}
	return events, err
}

// FindParked returns the parked event with the given number, or nil.
func FindParked(ctx context.Context, table backend.ParkingTable, number int64) (*ParkedEvent, error) {
	events, err := ListParked(ctx, table, parking.Query{ID: number, Limit: 1})

	// A query for number 0 matches every event, so the result has to be checked.
	if len(events) == 0 || events[0].ID != number {
		return nil, err
	}
	return &events[0], err
}

// ResolveParkingName returns the name under which a handler parks its events. With a [parking.Lot],
// that name can differ from the subscriber ID. Lists show both, so users may enter either. If no
// parked event matches, nameOrID is returned as is.
func ResolveParkingName(ctx context.Context, table backend.ParkingTable, nameOrID string) (string, error) {
	queries := []parking.Query{
		{Name: nameOrID, Limit: 1},
		{SubscriberID: nameOrID, Limit: 1},
	}
	for _, query := range queries {
		events, err := ListParked(ctx, table, query)
		if err != nil {
			return "", err
		}

		// A query for an empty name matches every event, so the result has to be checked.
		if len(events) > 0 && events[0].BelongsTo(nameOrID) {
			return events[0].Name, nil
		}
	}
	return nameOrID, nil
}

// FindParkingStats returns a handler's statistics, which are zero if it has never used parking.
func FindParkingStats(ctx context.Context, table backend.ParkingTable, nameOrID string) (parking.Stats, error) {
	name, err := ResolveParkingName(ctx, table, nameOrID)
	if err != nil {
		return parking.Stats{}, err
	}

	allStats, err := table.Stats(ctx)
	if err != nil {
		return parking.Stats{}, err
	}

	for _, stats := range allStats {
		if stats.Name == name {
			return stats, nil
		}
	}
	return parking.Stats{}, nil
}

// LoadNeighbors sets Ahead and Next from the other events with the same ordering key.
func (e *ParkedEvent) LoadNeighbors(ctx context.Context, table backend.ParkingTable) error {
	if e.State == parking.Behind {
		oldest, err := ListParked(ctx, table, parking.Query{SameKeyAs: e.ID, Limit: 1})
		if err != nil {
			return err
		}
		if len(oldest) > 0 && oldest[0].ID != e.ID {
			e.Ahead = &oldest[0]
		}
	}

	if e.Behind > 0 {
		next, err := ListParked(ctx, table, parking.Query{SameKeyAs: e.ID, After: e.ID, Limit: PerPage})
		e.Next = next
		return err
	}
	return nil
}

// LoadContent loads up to payloadBytes of the event's message. Content stays nil if the event is no
// longer parked.
func (e *ParkedEvent) LoadContent(ctx context.Context, table backend.ParkingTable, payloadBytes int) error {
	content, err := table.Content(ctx, e.ID, payloadBytes)
	if err != nil {
		return err
	}
	if content == nil {
		return nil
	}
	e.Content = content

	if !utf8.ValidString(e.Key) {
		e.BinaryKey = []byte(e.Key)
	}

	e.BinaryMetadata = make(map[string][]byte)
	for name, value := range content.Metadata {
		if !utf8.ValidString(value) {
			e.BinaryMetadata[name] = []byte(value)
		}
	}
	return nil
}

// listParkingNames returns the handlers that have ever run with parking enabled.
func listParkingNames(ctx context.Context, store backend.Reader) ([]parked.Name, error) {
	return backend.QueryParking(store, func(table backend.ParkingTable) ([]parked.Name, error) { return table.Names(ctx) })
}
