package search

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// These are numbers of rows. The first step is small, so that hundreds of subscribers all get a turn. Later ones grow, which saves
// round trips.
const firstStep, largestStep = 500, 16_000

// index has two columns. The group is a subscriber ID or the name of a call, and the position is a time or an operation key.
type index struct {
	// These texts are from [Statements].
	groups, bound, matches string
	// bottom is below all positions.
	bottom   string
	isByTime bool
}

// cursor is how far one group of one shard was searched.
type cursor struct {
	shard *tables.Tables
	group string
	// top is the highest position that is left, and topTime is the same in an index by time.
	top     string
	topTime time.Time
	step    int
}

func find[T Match](ctx context.Context, t *tables.Tables, in index, text string, limit int, scan func(group string, rows *sql.Rows) (T, error)) (Result[T], error) {
	if text == "" {
		return Result[T]{IsComplete: true}, nil
	}
	ctx, r, cancel := newReader(ctx)
	defer cancel()
	var result Result[T]
	cursors, openErr := in.open(ctx, r, t)
	// The table answers, but the time was too short to list its groups. With shards, the error names the one that is silent.
	if len(cursors) > 0 && r.isLate() && t.Sharding == nil {
		return result, nil
	}
	for len(cursors) > 0 {
		// The group with the newest unread row goes next. Without times, the groups take turns.
		c := slices.MaxFunc(cursors, func(a, b *cursor) int { return a.topTime.Compare(b.topTime) })
		isDone, err := in.advance(ctx, r, c, text, func(rows *sql.Rows) error {
			match, err := scan(c.group, rows)
			if err == nil {
				result.add(text, limit, match)
			}
			return err
		})
		if err != nil {
			if in.isByTime && openErr == nil {
				// The rows at the top are still unread, and no database has finer times.
				result.Since = c.topTime.Add(time.Microsecond)
			}
			if r.isLate() {
				return result, openErr
			}
			return result, errors.Join(openErr, err)
		}
		cursors = slices.DeleteFunc(cursors, func(other *cursor) bool { return other == c })
		if !isDone {
			cursors = append(cursors, c)
		}
	}
	result.IsComplete = openErr == nil
	return result, openErr
}

// open returns a cursor at the top of each group, for the shards that answer.
func (in index) open(ctx context.Context, r reader, t *tables.Tables) (cursors []*cursor, err error) {
	list := func(shard *tables.Tables) error {
		add := func(rows *sql.Rows) error {
			c := &cursor{shard: shard, step: firstStep}
			if err := rows.Scan(&c.group, &c.top); err != nil {
				return err
			}
			cursors = append(cursors, c)
			return in.parseTop(c)
		}
		if listsAll := tables.Choose(t.Dialect, true, false, true); listsAll {
			return r.read(ctx, shard, in.groups, nil, add)
		}
		// This byte is above all texts in UTF-8.
		for last := "\xff"; ; last = cursors[len(cursors)-1].group {
			known := len(cursors)
			if err := r.read(ctx, shard, in.groups, []any{last}, add); err != nil || len(cursors) == known {
				return err
			}
		}
	}
	if t.Sharding == nil {
		err = list(t)
	} else {
		err = t.EachShard(ctx, list)
	}
	return cursors, err
}

// advance searches one step, and moves the cursor if that succeeds. PostgreSQL's index has no order among claims of the same time.
// So a step takes all rows at the top, however many they are, and leaves all rows at its lower bound to the next.
func (in index) advance(ctx context.Context, r reader, c *cursor, text string, scan func(rows *sql.Rows) error) (isDone bool, err error) {
	next := cursor{shard: c.shard, group: c.group, top: in.bottom, step: min(2*c.step, largestStep)}
	err = r.read(ctx, c.shard, in.bound, []any{c.group, c.top, c.step}, func(rows *sql.Rows) error {
		if err := rows.Scan(&next.top); err != nil {
			return err
		}
		return in.parseTop(&next)
	})
	if err != nil {
		return false, err
	}
	if err := r.read(ctx, c.shard, in.matches, []any{c.group, next.top, c.top, []byte(text)}, scan); err != nil {
		return false, err
	}
	*c = next
	return c.top == in.bottom, nil
}

func (in index) parseTop(c *cursor) error {
	if !in.isByTime {
		return nil
	}
	// PostgreSQL returns the time as JSON.
	c.top = strings.Trim(c.top, `"`)
	return tables.Timestamp{To: &c.topTime}.Scan(c.top)
}
