// Package queries lets operators find, count and delete claims.
//
// # Rows that each call reads
//
// No call of a store may read more rows as claims or answered calls pile up. Package costtest checks these bounds, including those of
// packages claims, ledger and failurelog:
//
//   - A new event, a duplicate, Call.Once, Forget and DeleteProduced read only the rows with their IDs.
//   - Find reads a few rows for each subscriber.
//   - OpenCalls reads the open calls. On MySQL, it reads all calls until Migrate has added their index.
//   - Purge reads the expired claims and changes, and the subscriber's failures.
//   - CountSince and ForgetSince read the claims since their time.
//   - SaveFailure and Failed read the failures, of which a subscriber keeps 1,000.
//   - Unpublished reads all unpublished messages.
//   - Activity and CountBetween read up to 120 claims for each part of the period.
//   - LastProcessed reads one claim, and those of the events that people have discarded since.
//   - Stats reads all unpublished messages, and up to 20,000 claims for each subscriber.
//
// If the statistics say that a table is empty, PostgreSQL and MariaDB may scan it until they renew them. So ANALYZE should follow an
// import of claims.
//
// No statement waits for the handler of another event. SQLite is the exception, because one transaction writes at a time.
package queries

import (
	"context"
	"database/sql"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/claims"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
)

// Queries has the methods of [idempotency.Operator] that concern claims. It is safe for concurrent use.
type Queries struct {
	Statements
	tables   *tables.Tables
	claims   *claims.Table
	failures *failurelog.Table
	audit    *audit.Table
}

// Statements are the texts of the queries. Package costtest must execute each of them.
type Statements struct {
	forgetProduced, forgetClaim string
	unpublished                 string
	stats                       string
	// statsLimit is the number at which stats stops counting the claims of a subscriber. It is 0 if there is no limit.
	statsLimit int64

	// oldest returns when the last claim of the next batch was made, and purge deletes up to there. The next batch begins there,
	// so that none reads again what the others have left or deleted.
	oldest, purge string
	// forgetBatch is purge that also takes the pattern of the topics that it keeps. countBatch takes the same arguments. It returns the
	// number of claims with other topics, and how many of those have unpublished messages.
	forgetBatch, countBatch string

	// subscribersOf takes an event ID.
	subscribersOf string
	// parts takes a [tables.BoundList]. Its rows hold the number of claims up to 60, and the times of the 30th and the 30th last.
	parts string
	// lastProcessed takes the pattern of the topics that it leaves out.
	lastProcessed string
	// name is empty for MySQL, whose schema is the database.
	name string
}

// New returns the queries on the tables. If those have a shard key, wrap the result in [Sharded].
func New(t *tables.Tables, c *claims.Table, f *failurelog.Table, a *audit.Table) (*Queries, error) {
	statements := tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements)
	if _, isVitess := t.Dialect.(tables.Vitess); isVitess {
		statements = vitessStatements
	}
	s, err := tables.Build(t, nil, statements)
	return &Queries{s, t, c, f, a}, err
}

// Lookup implements [idempotency.Operator].
func (q *Queries) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	return q.claims.Lookup(ctx, key)
}

// Find implements [idempotency.Operator].
func (q *Queries) Find(ctx context.Context, eventID string) (records []*idempotency.Record, err error) {
	if !utf8.ValidString(eventID) || strings.ContainsRune(eventID, 0) {
		// No event has such an ID, and the database may refuse the text.
		return nil, nil
	}
	var subscriberIDs []string
	err = q.tables.Read(ctx, q.subscribersOf, []any{eventID}, func(rows *sql.Rows) error {
		for rows.Next() {
			var id string
			if err := rows.Scan(&id); err != nil {
				return err
			}
			subscriberIDs = append(subscriberIDs, id)
		}
		return rows.Err()
	})
	for _, id := range subscriberIDs {
		record, lookupErr := q.Lookup(ctx, idempotency.Key{SubscriberID: id, EventID: eventID})
		if lookupErr != nil {
			return nil, lookupErr
		}
		if record != nil {
			records = append(records, record)
		}
	}
	return records, tables.Describe("find an event", err)
}

// Unpublished implements [idempotency.Operator].
func (q *Queries) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) (events []idempotency.UnpublishedEvent, err error) {
	err = q.tables.Read(ctx, q.unpublished, []any{subscriberID, olderThan.Seconds(), limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var e idempotency.UnpublishedEvent
			if err := rows.Scan(&e.SubscriberID, &e.EventID, &e.Topic, tables.Timestamp{To: &e.ClaimedAt}, &e.Messages); err != nil {
				return err
			}
			events = append(events, e)
		}
		return rows.Err()
	})
	return events, tables.Describe("list unpublished events", err)
}
