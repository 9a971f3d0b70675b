// Package queries lets operators find, count and delete claims.
//
// # Query costs
//
// The number of rows that a store method reads must not grow as claims or completed calls
// accumulate. The costtest package enforces the following bounds, which also cover the claims,
// ledger and failurelog packages:
//
//   - A new event, a duplicate, Call.Once, Forget, ForgetUnchanged and DeleteProduced read only
//     their own rows.
//   - LookupAll reads one claim for each event, on each shard.
//   - Find reads a few rows for each subscriber.
//   - OpenCalls reads the open calls. On MySQL, it reads all calls until Migrate adds their index.
//   - Purge reads the expired claims, audit entries and copies of replays, the subscriber's
//     failures, and one row for each replay.
//   - CountSince and ForgetSince read the claims made since the given time.
//   - SaveFailure and Failed read the failures, which are limited to 1,000 per subscriber.
//   - Unpublished reads all unpublished messages.
//   - Activity and CountBetween read up to 120 claims for each part of the period.
//   - CountUpTo reads no more claims than its limit.
//   - LastProcessed reads one claim, plus those of any events that operators have discarded since.
//   - Stats reads all unpublished messages, and up to 1,000 claims for each subscriber, or 16,000
//     on SQLite.
//   - CountCalls reads up to 1,000 calls, or 2,000 on SQLite.
//
// Only a purge of calls reads more: all calls of its name, and the audit log for ListReplays.
//
// Run ANALYZE after importing claims, because PostgreSQL and MariaDB may scan a whole table for as
// long as their statistics say that it's empty.
//
// No statement waits for another event's handler, except on SQLite, which allows one writer at a
// time.
package queries

import (
	"cmp"
	"context"
	"database/sql"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
)

// Queries implements the methods of [idempotency.Operator] that concern claims. It's safe for
// concurrent use.
type Queries struct {
	Statements

	tables   *tables.Tables
	claims   *claims.Table
	failures *failurelog.Table
	audit    *audit.Table
}

// New returns the queries for t. If the tables have a shard key, wrap the result in [Sharded].
func New(
	t *tables.Tables,
	claimTable *claims.Table,
	failureTable *failurelog.Table,
	auditTable *audit.Table,
) (*Queries, error) {
	build := tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements)
	if _, isVitess := t.Dialect.(tables.Vitess); isVitess {
		build = vitessStatements
	}

	statements, err := tables.Build(t, limitPlaceholders(), build)
	if err != nil {
		return nil, err
	}

	return &Queries{
		Statements: statements,
		tables:     t,
		claims:     claimTable,
		failures:   failureTable,
		audit:      auditTable,
	}, nil
}

// Lookup implements [idempotency.Operator].
func (q *Queries) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	return q.claims.Lookup(ctx, key)
}

// LookupAll returns the claims that a subscriber has for any of the events, in no particular order
// and without their stored messages. On error, it also returns the claims that it could read.
func (q *Queries) LookupAll(
	ctx context.Context,
	subscriberID string,
	eventIDs []string,
) ([]*idempotency.Record, error) {
	var all []*idempotency.Record
	err := q.eachShard(ctx, func(shard *Queries) error {
		for batch := range slices.Chunk(eventIDs, keysPerStatement) {
			records, err := q.claims.LookupBatch(ctx, shard.tables, subscriberID, batch)
			if err != nil {
				return err
			}
			all = append(all, records...)
		}
		return nil
	})
	return all, tables.WrapError("look up events", err)
}

// Find implements [idempotency.Operator]. If listing the event's subscribers fails partway, it
// returns the records of those listed so far along with the error.
func (q *Queries) Find(ctx context.Context, eventID string) ([]*idempotency.Record, error) {
	if !utf8.ValidString(eventID) || strings.ContainsRune(eventID, 0) {
		// No event can have such an ID, and the database might reject the query.
		return nil, nil
	}

	var subscriberIDs []string
	listErr := q.tables.Read(ctx, q.subscribersOf, []any{eventID}, tables.EachRow(func(row *sql.Rows) error {
		var subscriberID string
		if err := row.Scan(&subscriberID); err != nil {
			return err
		}
		subscriberIDs = append(subscriberIDs, subscriberID)
		return nil
	}))

	var records []*idempotency.Record
	for _, subscriberID := range subscriberIDs {
		record, err := q.Lookup(ctx, idempotency.Key{SubscriberID: subscriberID, EventID: eventID})
		if err != nil {
			return nil, err
		}
		if record != nil {
			records = append(records, record)
		}
	}
	return records, tables.WrapError("find event", listErr)
}

// Unpublished implements [idempotency.Operator].
func (q *Queries) Unpublished(
	ctx context.Context,
	subscriberID string,
	olderThan time.Duration,
	limit int,
) ([]idempotency.UnpublishedEvent, error) {
	args := []any{subscriberID, olderThan.Seconds(), limit}

	var events []idempotency.UnpublishedEvent
	err := q.tables.Read(ctx, q.unpublished, args, tables.EachRow(func(row *sql.Rows) error {
		var e idempotency.UnpublishedEvent
		err := row.Scan(&e.SubscriberID, &e.EventID, &e.Topic, tables.Timestamp{To: &e.ClaimedAt}, &e.Messages)
		if err != nil {
			return err
		}
		events = append(events, e)
		return nil
	}))
	return events, tables.WrapError("list unpublished events", err)
}

// Name returns a human-readable name for the database, without the host or user. On error, it
// returns a placeholder that can be displayed instead.
func (q *Queries) Name(ctx context.Context) (string, error) {
	var database string
	if q.name != "" {
		err := q.tables.Read(ctx, q.name, nil, tables.EachRow(func(row *sql.Rows) error {
			return row.Scan(&database)
		}))
		if err != nil {
			return "unknown database", tables.WrapError("read the database's name", err)
		}
	}

	schema := tables.Unquote(q.tables.Schema)
	switch q.tables.Dialect.(type) {
	case tables.PostgreSQL:
		return database + ", schema " + schema, nil
	case tables.SQLite:
		return cmp.Or(database, "SQLite in memory"), nil
	default:
		// On MySQL and Vitess, the schema is the database.
		return schema, nil
	}
}
