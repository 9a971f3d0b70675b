package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// Sharded are tables with a shard key. vtgate cannot plan MySQL's statements about many events, so these methods send them to each
// shard and combine the answers. If a shard is down, the answers of the others come with an error.
type Sharded struct {
	*Tables
	shardKey *func(msg *message.Message) string
	// keyspace is empty on plain MySQL, and vindex is empty unless the keyspace is sharded.
	keyspace string
	vindex   vindex
}

// Find implements [idempotency.Operator]. The event ID may lack its shard key.
func (s *Sharded) Find(ctx context.Context, eventID string) (records []*idempotency.Record, err error) {
	subscriberIDs, err := s.readTexts(ctx, shardedSubscribers)
	for _, subscriberID := range subscriberIDs {
		ids, err := s.readTexts(ctx, shardedEventIDs, subscriberID, eventID)
		if err != nil {
			return nil, describe("find an event", err)
		}
		for _, id := range ids {
			record, err := s.Lookup(ctx, idempotency.Key{SubscriberID: subscriberID, EventID: id})
			if err != nil {
				return nil, err
			}
			if record != nil {
				records = append(records, record)
			}
		}
	}
	return records, describe("find an event", err)
}

// Unpublished implements [idempotency.Operator].
func (s *Sharded) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) (events []idempotency.UnpublishedEvent, err error) {
	err = s.each(ctx, func(shard *Tables) error {
		some, err := shard.Unpublished(ctx, subscriberID, olderThan, limit)
		events = append(events, some...)
		return err
	})
	slices.SortStableFunc(events, func(a, b idempotency.UnpublishedEvent) int { return a.ClaimedAt.Compare(b.ClaimedAt) })
	return events[:max(0, min(limit, len(events)))], err
}

// Failed implements [idempotency.FailureLog]. The event ID may lack its shard key.
func (s *Sharded) Failed(ctx context.Context, eventID string, limit int) (events []idempotency.FailedEvent, err error) {
	err = s.each(ctx, func(shard *Tables) error {
		some, err := shard.Failed(ctx, eventID, limit)
		events = append(events, some...)
		return err
	})
	slices.SortStableFunc(events, func(a, b idempotency.FailedEvent) int { return b.FailedAt.Compare(a.FailedAt) })
	return events[:max(0, min(limit, len(events)))], err
}

// Stats implements [idempotency.Operator].
func (s *Sharded) Stats(ctx context.Context) (all []idempotency.SubscriberStats, err error) {
	err = s.each(ctx, func(shard *Tables) error {
		some, err := shard.Stats(ctx)
		all = append(all, some...)
		return err
	})
	return SumStats(all), err
}

// Activity implements [idempotency.Operator].
func (s *Sharded) Activity(ctx context.Context, subscriberID string, period time.Duration, parts int) ([]int64, error) {
	sums := make([]int64, parts)
	return sums, s.each(ctx, func(shard *Tables) error {
		counts, err := shard.Activity(ctx, subscriberID, period, parts)
		for i, n := range counts {
			sums[i] += n
		}
		return err
	})
}

// Purge implements [idempotency.Operator].
func (s *Sharded) Purge(ctx context.Context, subscriberID string, olderThan time.Duration) (deleted int64, err error) {
	err = s.each(ctx, func(shard *Tables) error {
		n, err := shard.Purge(ctx, subscriberID, olderThan)
		deleted += n
		return err
	})
	return deleted, err
}

// deleteEverywhere deletes produced messages on all shards at once.
func (s *Sharded) deleteEverywhere(ctx context.Context, list keyList) error {
	return s.at(s.keyspace+"[-]").lend(ctx, nil, func(conn *sql.Conn) error {
		_, err := s.On(conn).ExecContext(ctx, s.deleteProduced, list)
		return err
	})
}

// each lists the shards anew each time, because they may have been split or merged.
func (s *Sharded) each(ctx context.Context, do func(shard *Tables) error) error {
	if s.keyspace == "" {
		return do(s.Tables)
	}
	names, err := s.readTexts(ctx, "show vitess_shards")
	names = slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, s.keyspace+"/") })
	if err != nil || len(names) == 0 {
		return describe("list the shards of "+s.keyspace, cmp.Or(err, errors.New("vtgate knows none")))
	}
	for _, name := range names {
		err = errors.Join(err, do(s.at(name)))
	}
	return err
}

// at returns the tables of one target of vtgate. They must insert nothing, because no vindex would place the rows.
func (s *Sharded) at(target string) *Tables {
	t := &Tables{Dialect: s.Dialect, Statements: s.Statements, schema: s.schema, access: s.access, target: target}
	t.hasFailureTable.Store(true)
	return t
}

// onTarget runs do while the session leads to the target, if there is one. After an error, the caller must discard the connection.
func (t *Tables) onTarget(ctx context.Context, conn *sql.Conn, do func(conn *sql.Conn) error) error {
	if t.target == "" {
		return do(conn)
	}
	var home sql.NullString
	err := conn.QueryRowContext(ctx, "select database()").Scan(&home)
	if err == nil {
		_, err = conn.ExecContext(ctx, "use `"+t.target+"`")
	}
	if err == nil {
		err = do(conn)
	}
	if err != nil {
		return fmt.Errorf("shard %s: %w", t.target, err)
	}
	if _, err := conn.ExecContext(ctx, "use `"+cmp.Or(home.String, "@primary")+"`"); err != nil {
		t.Discard(conn)
	}
	return nil
}

func (t *Tables) readTexts(ctx context.Context, query string, args ...any) (texts []string, err error) {
	err = t.read(ctx, in(t.schema)(query), args, func(rows *sql.Rows) error {
		for rows.Next() {
			var text string
			if err := rows.Scan(&text); err != nil {
				return err
			}
			texts = append(texts, text)
		}
		return rows.Err()
	})
	return texts, err
}
