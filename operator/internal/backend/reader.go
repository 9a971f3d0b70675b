// Package backend gives read-only access to a store, its databases and its parking table.
//
// Each type embeds an unexported interface that lists the queries. Other packages can call those,
// but can't get at the value behind them, even with a type assertion.
package backend

import (
	"context"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/tables/pauses"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// AllShards makes [Gather] query every database, rather than only the one that an event ID or
// operation key belongs to.
const AllShards = ""

// Reader is the read-only side of a store.
type Reader struct {
	storeQueries
	Privacy

	store idempotency.Operator
}

// Privacy says what package report has to keep from the user. The zero value hides nothing.
type Privacy struct {
	// HidesPayloads also covers what may quote a payload or confirm a guess at it: error messages,
	// ordering keys and fingerprints.
	HidesPayloads bool

	// HidesGroupIDs is for users who can't query the database themselves. A group's ID is a hash of
	// an error message, so it too can confirm a guess.
	HidesGroupIDs bool
}

type storeQueries interface {
	Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error)
	Find(ctx context.Context, eventID string) ([]*idempotency.Record, error)
	Stats(ctx context.Context) ([]idempotency.SubscriberStats, error)
	Activity(ctx context.Context, subscriberID string, period time.Duration, n int) ([]int64, error)
	LookupCall(ctx context.Context, id idempotency.CallID) (*idempotency.CallRecord, error)
	OpenCalls(ctx context.Context, name string, olderThan time.Duration, limit int) ([]idempotency.CallRecord, error)
	Unpublished(
		ctx context.Context, subscriberID string, olderThan time.Duration, limit int,
	) ([]idempotency.UnpublishedEvent, error)
}

// NewReader returns the read-only side of store.
func NewReader(store idempotency.Operator) Reader {
	return Reader{storeQueries: store, store: store}
}

// Failed reads the store's [idempotency.FailureLog]. If neither the store nor a store that it wraps
// has one, the error is [errors.ErrUnsupported].
func (r Reader) Failed(ctx context.Context, eventID string, limit int) ([]idempotency.FailedEvent, error) {
	failureLog, ok := stores.Find[idempotency.FailureLog](r.store)
	if !ok {
		return nil, errors.ErrUnsupported
	}
	return failureLog.Failed(ctx, eventID, limit)
}

// CountCalls returns the approximate number of call records, or 0 for a custom store.
func (r Reader) CountCalls(ctx context.Context) (int64, error) {
	counter, ok := stores.Find[interface {
		CountCalls(ctx context.Context) (int64, error)
	}](r.store)
	if !ok {
		return 0, nil
	}
	return counter.CountCalls(ctx)
}

// HasDatabases reports whether [Gather] has anything to query. A custom store has no databases.
func (r Reader) HasDatabases() bool {
	_, ok := stores.Find[stores.Source](r.store)
	return ok
}

// HasStoppedInMemory reports whether the store is a MemStore in which a paused handler has stopped.
func (r Reader) HasStoppedInMemory(subscriberID string) bool {
	memory, ok := stores.Find[pause.MemoryStore](r.store)
	return ok && pause.HasStopped(memory, subscriberID)
}

// IsUnreachable reports whether all of the store's databases fail a query that needs no table.
func (r Reader) IsUnreachable(ctx context.Context, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	ping := func(ctx context.Context, db stores.Database) ([]string, error) {
		return db.Tables.ReadStrings(ctx, "select 1")
	}
	responses, err := stores.Gather(ctx, r.store, AllShards, ping)
	return err != nil && len(responses) == 0
}

// Database is the read-only side of a [stores.Database].
type Database struct {
	Shard    string
	Audit    struct{ auditQueries }
	Outboxes struct{ outboxQueries }
	Queries  struct{ claimQueries }
	Pauses   struct{ pauseQueries }
	Search   *search.Searcher
}

type pauseQueries interface {
	List(ctx context.Context) ([]pauses.Pause, error)
	ListLeftovers(ctx context.Context) ([]pauses.Leftover, error)
	IsMySQL() bool
}

type auditQueries interface {
	Find(ctx context.Context, id string, limit int) ([]audit.Change, error)
	List(ctx context.Context, subscriberID string, since time.Time, limit int) ([]audit.Change, error)
	KeyNames(ctx context.Context) ([]audit.KeyName, error)
	FindFinalFailures(ctx context.Context, eventIDs []string) ([]audit.Change, error)
	ListFinalFailures(ctx context.Context, subscriberID string, since time.Time, limit int) ([]audit.Change, error)
}

type outboxQueries interface {
	ListReadable(ctx context.Context) ([]idempotency.OutboxStats, error)
	Message(ctx context.Context, name string, number int64, maxBytes int) (*outboxes.Message, error)
	Failure(ctx context.Context, name string) (*outboxes.Failure, *outboxes.Message, error)
	ErrorOf(ctx context.Context, name string, msg outboxes.Message) string
	ListAside(ctx context.Context, name string) ([]outboxes.Message, error)
	ScanForKey(ctx context.Context, names []audit.KeyName, orderingKey string, limit int) ([]outboxes.KeyScan, error)
	FindResent(ctx context.Context, name, id string, resentAt time.Time) (int64, error)
	IsMoving(ctx context.Context, name string, cutoff time.Time) (bool, error)
	HasDelayedTable(ctx context.Context, name string) (bool, error)
}

type claimQueries interface {
	Name(ctx context.Context) (string, error)
	LastProcessed(ctx context.Context, subscriberID string) ([]time.Time, error)
	LookupAll(ctx context.Context, subscriberID string, eventIDs []string) ([]*idempotency.Record, error)
	CountUpTo(ctx context.Context, subscriberID string, from, to time.Time, limit int) ([]int, error)
	CountBetween(ctx context.Context, subscriberID string, from, to time.Time, parts int) ([][]int64, error)
}

// Gather is [stores.Gather] for queries that only read.
func Gather[T any](
	ctx context.Context, r Reader, routingID string, query func(ctx context.Context, db Database) ([]T, error),
) ([]T, error) {
	return stores.Gather(ctx, r.store, routingID, func(ctx context.Context, db stores.Database) ([]T, error) {
		readOnly := Database{Shard: db.Shard, Search: db.Search}
		readOnly.Audit.auditQueries = db.Audit
		readOnly.Outboxes.outboxQueries = db.Outboxes
		readOnly.Queries.claimQueries = db.Queries
		readOnly.Pauses.pauseQueries = db.Pauses
		return query(ctx, readOnly)
	})
}
