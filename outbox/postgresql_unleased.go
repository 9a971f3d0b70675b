package outbox

import (
	"context"
	"database/sql"
	"math"
	"time"
)

// unleased is the [dialect] for a role that may lock messages on PostgreSQL, but not write the lease. That was enough for the
// first release. Each instance may then publish each message.
type unleased struct{ postgreSQL }

// lockFirstQuery writes to the log, so that COMMIT waits for the standbys.
const lockFirstQuery = `select from {table} order by "offset" limit 1 for update`

func (u unleased) rehearse(ctx context.Context, tx *sql.Tx) error {
	return execute(ctx, tx, "explain "+u.text(lockFirstQuery), u.text("explain delete from {table}"))
}

func (u unleased) hold(ctx context.Context, on querier, _ int64) (bool, error) {
	return hasChanged(on.ExecContext(ctx, u.text(lockFirstQuery)))
}

func (u unleased) take(ctx context.Context, on querier) ([]stored, error) {
	if isLocked, err := u.hold(ctx, on, 0); !isLocked {
		return nil, err
	}
	next, err := u.list(ctx, on, 0, math.MaxInt64, maxMessages)
	if err != nil {
		return nil, err
	}
	return u.load(ctx, on, fit(next, maxMessages, maxBytes))
}

func (u unleased) delete(ctx context.Context, on querier, published []rowID) error {
	offsets, stamps := split(published)
	_, err := on.ExecContext(ctx, u.text(deleteQuery), commas(offsets), commas(stamps))
	return err
}

func (unleased) setLease(context.Context, querier, int64, time.Duration) error { return nil }

func (unleased) release(context.Context, querier, int64) error { return nil }
