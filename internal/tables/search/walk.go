package search

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// indexWalk is a single search through an [index].
//
// A search may run out of time, so it should read the newest rows first. But the index only sorts
// rows within each group. The walk therefore keeps a [cursor] per group, and always reads its next
// batch from the group with the newest unread row. If the index isn't ordered by time, the groups
// take turns.
type indexWalk[T Match] struct {
	index index

	// scanMatch scans a row of the index's matchesQuery.
	scanMatch func(group string, rows *sql.Rows) (T, error)

	// text is the substring to look for.
	text string

	// limit is the most matches to keep.
	limit int
}

// run searches until it has read every row, runs out of time or fails. The result is valid even if
// there's an error.
func (w indexWalk[T]) run(ctx context.Context, t *tables.Tables) (Result[T], error) {
	if w.text == "" {
		return Result[T]{IsComplete: true}, nil
	}

	ctx, reader, cancel := newReader(ctx)
	defer cancel()

	// Carry on after an error, since there may still be cursors for the healthy shards.
	cursors, openErr := w.index.openCursors(ctx, reader, t)
	if len(cursors) > 0 && reader.isOutOfTime() && t.Sharding == nil {
		// The table is responding, but listing its groups used up all the time, which isn't an
		// error. With shards, openErr is still worth returning because it names the shard that
		// didn't respond.
		return Result[T]{}, nil
	}

	result, err := w.searchGroups(ctx, reader, cursors)
	if openErr != nil {
		// Nothing is known about the groups that have no cursor.
		result.IsComplete = false
		result.Since = time.Time{}
	}
	if err != nil && !reader.isOutOfTime() {
		return result, errors.Join(openErr, err)
	}
	return result, openErr
}

// searchGroups reads batches until every cursor has finished. If a batch fails, the result says how
// far the search got.
func (w indexWalk[T]) searchGroups(ctx context.Context, reader reader, cursors []*cursor) (Result[T], error) {
	var result Result[T]
	for len(cursors) > 0 {
		newest := slices.MaxFunc(cursors, func(a, b *cursor) int { return a.position.time.Compare(b.position.time) })

		if err := w.searchBatch(ctx, reader, newest, &result); err != nil {
			if w.index.isByTime {
				// The rows at the cursor itself are still unread. No database stores times more
				// precisely than a microsecond.
				result.Since = newest.position.time.Add(time.Microsecond)
			}
			return result, err
		}

		// Move the cursor to the back so that tied groups take turns, or drop it if it has
		// finished.
		cursors = slices.DeleteFunc(cursors, func(c *cursor) bool { return c == newest })
		if newest.position.value != w.index.floor {
			cursors = append(cursors, newest)
		}
	}

	result.IsComplete = true
	return result, nil
}

// searchBatch adds the matches in the cursor's next batch to result. It advances the cursor only if
// it succeeds.
//
// PostgreSQL's index doesn't order claims that have the same time, so a batch can't end partway
// through them. It includes every row at the cursor's position, however many there are, and leaves
// every row at its lower bound to the next batch.
func (w indexWalk[T]) searchBatch(ctx context.Context, reader reader, cursor *cursor, result *Result[T]) error {
	lowerBound, err := w.index.lowerBound(ctx, reader, cursor)
	if err != nil {
		return err
	}

	args := []any{cursor.group, lowerBound.value, cursor.position.value, []byte(w.text)}
	err = reader.read(ctx, cursor.shard, w.index.matchesQuery, args, func(rows *sql.Rows) error {
		match, err := w.scanMatch(cursor.group, rows)
		if err != nil {
			return err
		}
		result.add(w.text, w.limit, match)
		return nil
	})
	if err != nil {
		return err
	}

	cursor.position = lowerBound
	cursor.batchSize = min(batchGrowth*cursor.batchSize, maxBatchSize)
	return nil
}
