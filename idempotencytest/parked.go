package idempotencytest

import (
	"testing"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Parked returns the parked events of all handlers, oldest first, including those that only wait
// behind a failed one. [parking.Event.Error] says why an event failed. The store can be a
// [MemStore], or one from package postgres or sqlstore. Any other fails the test. A MemStore leaves
// Group and Bytes empty.
func Parked(tb testing.TB, store idempotency.Store) []parking.Event {
	tb.Helper()

	var table parked.ConsumerTable
	if memory, ok := stores.Find[parked.MemoryStore](store); ok {
		table = parked.MemoryTable(memory)
	} else if database, ok := stores.Find[parked.Store](store); ok {
		table = database.ParkingTable()
	} else {
		tb.Fatalf("idempotencytest: Parked: a store of type %T can't park events", store)
	}

	const pageSize = 100

	var events []parking.Event
	query := parked.Query{Limit: pageSize}
	for {
		page, err := table.List(tb.Context(), query)
		if err != nil {
			tb.Fatalf("idempotencytest: Parked: %v", err)
		}
		if len(page) == 0 {
			return events
		}

		for _, summary := range page {
			events = append(events, parking.Event(summary))
			query.After = summary.ID
		}
	}
}
