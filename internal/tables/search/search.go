// Package search finds claims and calls by a part of their ID. An index for that would slow down every event. So a search reads the
// existing indexes in steps until its time is up, and reports how far it came.
package search

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Claim is an event that a subscriber has processed, or that a person has discarded.
type Claim struct {
	idempotency.Key
	Topic     string
	ClaimedAt time.Time
}

// Call is a call to another service.
type Call struct {
	idempotency.CallID
	BegunAt    time.Time
	IsAnswered bool
}

// Searcher searches the tables of one database. It is safe for concurrent use.
type Searcher struct {
	Statements
	tables *tables.Tables
}

// New returns the search on the tables.
func New(t *tables.Tables) (*Searcher, error) {
	s, err := tables.Build(t, marks, tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements))
	return &Searcher{s, t}, err
}

// Claims returns the claims whose event ID contains the bytes of text. An empty text matches nothing.
//
// It reads from the newest claim back, and returns without an error shortly before the deadline of ctx. If it could read nothing
// by then, it returns an error. If a shard is down, the matches of the others come with an error.
func (s *Searcher) Claims(ctx context.Context, text string, limit int) (Result[Claim], error) {
	claims := index{groups: s.subscribers, bound: s.claimBound, matches: s.claimMatches, bottom: "0001-01-01", isByTime: true}
	result, err := find(ctx, s.tables, claims, text, limit, func(subscriberID string, rows *sql.Rows) (c Claim, err error) {
		c.SubscriberID = subscriberID
		err = rows.Scan(&c.EventID, tables.Timestamp{To: &c.ClaimedAt}, &c.Topic)
		return c, err
	})
	return result, tables.Describe("search claims", err)
}

// Calls is like [Searcher.Claims] for operation keys. No index has all calls by time, so [Result.Since] is always zero. It reads
// the keys of each name from the highest down, because keys often count up.
func (s *Searcher) Calls(ctx context.Context, text string, limit int) (Result[Call], error) {
	calls := index{groups: s.callNames, bound: s.callBound, matches: s.callMatches}
	result, err := find(ctx, s.tables, calls, text, limit, func(name string, rows *sql.Rows) (c Call, err error) {
		c.Name = name
		err = rows.Scan(&c.Key, tables.Timestamp{To: &c.BegunAt}, &c.IsAnswered)
		return c, err
	})
	return result, tables.Describe("search calls", err)
}

// Subscribers returns the sorted IDs of the subscribers that have the topic in one of their 20 newest claims. The claims of
// discarded events do not count. If a shard is down, the IDs from the others come with an error.
func (s *Searcher) Subscribers(ctx context.Context, topic string) (ids []string, err error) {
	ctx, r, cancel := newReader(ctx)
	defer cancel()
	cursors, err := index{groups: s.subscribers}.open(ctx, r, s.tables)
	for _, c := range cursors {
		readErr := r.read(ctx, c.shard, s.newestTopics, []any{c.group, parked.DiscardedPrefix + "%"}, func(rows *sql.Rows) error {
			var found string
			err := rows.Scan(&found)
			if err == nil && found == topic {
				ids = append(ids, c.group)
			}
			return err
		})
		if readErr != nil {
			err = errors.Join(err, readErr)
			break
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids), tables.Describe("list the subscribers of a topic", err)
}
