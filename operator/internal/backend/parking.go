package backend

import (
	"context"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/parking"
)

// ParkingTable is the read-only side of a store's parking table.
type ParkingTable struct {
	parkingQueries
	internalQueries
	callQueries
	Privacy
}

// parkingQueries are those of [parking.Table].
type parkingQueries interface {
	Stats(ctx context.Context) ([]parking.Stats, error)
	Groups(ctx context.Context, limit int) ([]parking.Group, error)
	List(ctx context.Context, q parking.Query) ([]parking.Event, error)
	Content(ctx context.Context, id int64, maxBytes int) (*parking.Content, error)
}

// internalQueries are those that [parking.Table] doesn't export.
type internalQueries interface {
	Contents(ctx context.Context, ids []int64, maxBytes int) (map[int64]*parked.Content, error)
	Totals(ctx context.Context) ([]parked.Totals, error)
	Names(ctx context.Context) ([]parked.Name, error)
	Errors(ctx context.Context, token string, limit int) (parked.Errors, error)
	SearchIDs(ctx context.Context, text string, limit int) ([]parked.Summary, error)
	ListQueues(ctx context.Context, key string, limit int) ([]parked.Summary, error)
	ListOutsideQueues(ctx context.Context, key string, limit int) ([]parked.Summary, error)
	GroupOf(ctx context.Context, id, revision int64) (string, error)
	Progress(ctx context.Context, name string, since int64) (parked.Progress, error)
}

// callQueries show whether the call that a parked event has failed with is still uncertain.
type callQueries interface {
	OpenCalls(ctx context.Context, name string, olderThan time.Duration, limit int) ([]idempotency.CallRecord, error)
}

// Parking returns the store's parking table, or an error that wraps [errors.ErrUnsupported].
func (r Reader) Parking() (ParkingTable, error) {
	table, err := parking.TableOf(r.store)
	if err != nil {
		return ParkingTable{}, err
	}

	// TableOf has found the same store.
	parkingStore, _ := stores.Find[parked.Store](r.store)
	return ParkingTable{
		parkingQueries:  table,
		internalQueries: parkingStore.ParkingTable(),
		callQueries:     r,
		Privacy:         r.Privacy,
	}, nil
}

// QueryParking runs query on the store's parking table. Parking is optional, so it isn't an error
// if the store has no such table or the role may not read it.
func QueryParking[T any](store Reader, query func(table ParkingTable) (T, error)) (T, error) {
	table, err := store.Parking()
	if err != nil {
		var zero T
		return zero, IgnoreUnsupported(err)
	}

	value, err := query(table)
	return value, IgnoreUnsupported(err)
}

// WithParking is [QueryParking] for a function that returns only an error.
func WithParking(store Reader, do func(table ParkingTable) error) error {
	table, err := store.Parking()
	if err != nil {
		return IgnoreUnsupported(err)
	}
	return IgnoreUnsupported(do(table))
}

// IsParkingForbidden reports whether err means that there may be parked events that the role can't
// see. Such errors also match [errors.ErrUnsupported].
func IsParkingForbidden(err error) bool {
	return errors.Is(err, parked.ErrNoAccess) || errors.Is(err, parked.ErrMissingOrNoAccess)
}
