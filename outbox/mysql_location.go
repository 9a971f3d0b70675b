package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
)

// storeLocationLifetime is how long it can take the outbox to notice that a store's pool has moved
// to another server.
const storeLocationLifetime = 5 * time.Second

// storeLocation records where a store's transactions run.
type storeLocation struct {
	location  location
	checkedAt time.Time
}

// locateInsert returns the location of the messages that were just inserted in tx.
//
// That takes a second statement, because MySQL has no RETURNING, and a condition in the INSERT could
// be false when a replica replays it. A store's events all use the same pool, so they can share a
// recent result. Any other transaction could come from any pool.
func (m mySQL) locateInsert(ctx context.Context, tx *sql.Tx) (location, error) {
	store, isEventTx := handlertx.JoinedStore(ctx)
	if !isEventTx {
		return queryMySQLLocation(ctx, tx)
	}

	value, _ := m.storeLocations.Load(store)
	recent, isKnown := value.(storeLocation)
	if isKnown && time.Since(recent.checkedAt) < storeLocationLifetime {
		return recent.location, nil
	}

	loc, err := queryMySQLLocation(ctx, tx)
	if err != nil {
		return location{}, err
	}

	m.storeLocations.Store(store, storeLocation{location: loc, checkedAt: time.Now()})
	return loc, nil
}

func (m mySQL) locate(ctx context.Context, q querier) (location, error) {
	// If this query reveals a failover, a store's old location would look like another database.
	m.storeLocations.Clear()

	return queryMySQLLocation(ctx, q)
}

func queryMySQLLocation(ctx context.Context, q querier) (location, error) {
	var host, port, serverID string
	err := q.QueryRowContext(ctx, "select @@hostname, @@port, @@server_id limit 1").Scan(&host, &port, &serverID)
	if err != nil {
		return location{}, err
	}
	return location{server: host + ":" + port + "/" + serverID}, nil
}
