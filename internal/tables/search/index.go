package search

import (
	"context"
	"database/sql"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Batch sizes are in rows. The first batch is small so that every subscriber gets a turn, even if
// there are hundreds. Later batches grow to save round trips.
const (
	initialBatchSize = 500
	batchGrowth      = 4
	maxBatchSize     = 32_000
)

// afterAllGroups sorts after every valid UTF-8 string.
const afterAllGroups = "\xff"

// index describes a database index on two columns, a group and a position within that group. For
// claims and audit records, they're the subscriber ID and the time. For calls, they're the call's
// name and its operation key.
type index struct {
	// See [Statements] for the arguments and results of these queries.
	groupsQuery  string
	boundQuery   string
	matchesQuery string

	// floor sorts before every position. A cursor that reaches it has finished.
	floor string

	// isByTime is true if the positions are timestamps.
	isByTime bool
}

// position is a value in the second column of an [index].
type position struct {
	// value is the position as the database formats it, for use in later queries.
	value string

	// time is the parsed value. It's zero unless the index is ordered by time.
	time time.Time
}

// cursor tracks a search's progress through one group on one shard, from the highest position to
// the lowest.
type cursor struct {
	shard *tables.Tables
	group string

	// position is the highest one that hasn't been searched yet.
	position position

	// batchSize is roughly how many rows the next batch covers.
	batchSize int
}

// openCursors returns a cursor at the highest position of each group. If a query fails, it returns
// the cursors that it did open along with the error.
func (idx index) openCursors(ctx context.Context, r reader, t *tables.Tables) ([]*cursor, error) {
	if t.Sharding == nil {
		return idx.openShardCursors(ctx, r, t)
	}

	var cursors []*cursor
	err := t.EachShard(ctx, func(shard *tables.Tables) error {
		opened, err := idx.openShardCursors(ctx, r, shard)
		cursors = append(cursors, opened...)
		return err
	})
	return cursors, err
}

// openShardCursors is like [index.openCursors] for a single shard, or for a database without
// shards.
func (idx index) openShardCursors(ctx context.Context, r reader, shard *tables.Tables) ([]*cursor, error) {
	switch shard.Dialect.(type) {
	case tables.PostgreSQL, tables.SQLite:
		return idx.queryGroups(ctx, r, shard)
	default:
		return idx.pageThroughGroups(ctx, r, shard)
	}
}

// pageThroughGroups opens a shard's cursors on MySQL, where groupsQuery returns one group at a
// time, in descending order.
func (idx index) pageThroughGroups(ctx context.Context, r reader, shard *tables.Tables) ([]*cursor, error) {
	var cursors []*cursor
	previousGroup := afterAllGroups
	for {
		opened, err := idx.queryGroups(ctx, r, shard, previousGroup)
		cursors = append(cursors, opened...)
		if err != nil || len(opened) == 0 {
			return cursors, err
		}
		previousGroup = opened[len(opened)-1].group
	}
}

// queryGroups runs groupsQuery once, and returns a cursor for each row.
func (idx index) queryGroups(ctx context.Context, r reader, shard *tables.Tables, args ...any) ([]*cursor, error) {
	var cursors []*cursor
	err := r.read(ctx, shard, idx.groupsQuery, args, func(rows *sql.Rows) error {
		var group, value string
		if err := rows.Scan(&group, &value); err != nil {
			return err
		}

		// The group can be searched even if its time doesn't parse, since queries use only the
		// value. The error still ends the listing, so the shard's remaining groups get no cursor.
		highest, err := idx.parsePosition(value)
		cursors = append(cursors, &cursor{shard: shard, group: group, position: highest, batchSize: initialBatchSize})
		return err
	})
	return cursors, err
}

// lowerBound returns the position at which the cursor's next batch ends, or the floor if the batch
// covers the rest of the group.
func (idx index) lowerBound(ctx context.Context, r reader, c *cursor) (position, error) {
	bound := position{value: idx.floor}
	args := []any{c.group, c.position.value, c.batchSize}
	err := r.read(ctx, c.shard, idx.boundQuery, args, func(rows *sql.Rows) error {
		var value string
		err := rows.Scan(&value)
		if err != nil {
			return err
		}
		bound, err = idx.parsePosition(value)
		return err
	})
	return bound, err
}

// parsePosition converts a value that a query returned into a position.
func (idx index) parsePosition(value string) (position, error) {
	if !idx.isByTime {
		return position{value: value}, nil
	}

	// PostgreSQL returns the time as a JSON string.
	parsed := position{value: strings.Trim(value, `"`)}
	err := tables.Timestamp{To: &parsed.time}.Scan(parsed.value)
	return parsed, err
}
