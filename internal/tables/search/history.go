package search

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// endOfTime is later than every row.
var endOfTime = time.Date(9999, time.January, 1, 0, 0, 0, 0, time.UTC)

// Period selects a page of an ordering key's history. Paging by time keeps the events of a batch
// together, and a page stays the same while new events arrive.
type Period struct {
	// From is inclusive, and Before is exclusive. The zero time sets no limit.
	From   time.Time
	Before time.Time
}

// Past is the finished part of an ordering key's history, in no particular order.
type Past struct {
	Claims  []Claim
	Calls   []KeyCall
	Changes []audit.Change

	// IsAuditDenied is true if Changes is empty because the role can't read the audit log.
	IsAuditDenied bool
}

// Open is the unfinished part of an ordering key's history, apart from parked events and outbox
// messages.
type Open struct {
	Failures    []idempotency.FailedEvent
	Calls       []KeyCall
	Unpublished []idempotency.UnpublishedEvent
}

// KeyCall is a call, with the event that made it.
type KeyCall struct {
	Call
	Event      idempotency.Key
	IsUnderWay bool
}

// NthNewest skips n of an ordering key's rows before the given time, in each table and shard. It
// returns the latest time at which it lands, or the zero time if no table has that many rows.
func (s *Searcher) NthNewest(ctx context.Context, orderingKey string, before time.Time, n int) (time.Time, error) {
	var latest time.Time
	scan := func(row *sql.Rows) error {
		var at time.Time
		err := row.Scan(tables.Timestamp{To: &at})
		if at.After(latest) {
			latest = at
		}
		return err
	}

	args := []any{tables.KeyArg(orderingKey), s.upperBound(before), n}
	err := errors.Join(
		s.readShards(ctx, s.History.nthClaim, args, scan),
		s.readShards(ctx, s.History.nthCall, args, scan),
	)
	if changesErr := s.readShards(ctx, s.History.nthChange, args, scan); !audit.IsDenied(changesErr) {
		err = errors.Join(err, changesErr)
	}
	return latest, tables.WrapError("page through an ordering key's history", err)
}

// Past returns an ordering key's claims, answered calls and audit records in a period. After an error,
// it returns those that it could read.
func (s *Searcher) Past(ctx context.Context, orderingKey string, period Period) (Past, error) {
	from := beforeAllClaims
	if !period.From.IsZero() {
		from = s.tables.FormatTime(period.From)
	}
	args := []any{tables.KeyArg(orderingKey), from, s.upperBound(period.Before)}

	var past Past
	claimsErr := s.readShards(ctx, s.History.claims, args, appendTo(&past.Claims, scanKeyClaim))
	callsErr := s.readShards(ctx, s.History.calls, args, appendTo(&past.Calls, scanKeyCall))
	changesErr := s.readShards(ctx, s.History.changes, args, appendTo(&past.Changes, audit.ScanChange))
	if audit.IsDenied(changesErr) {
		past.IsAuditDenied, changesErr = true, nil
	}
	return past, tables.WrapError("read an ordering key's history", errors.Join(claimsErr, callsErr, changesErr))
}

// Open returns up to limit of an ordering key's failures, calls without a response, and events with
// unpublished messages, from each table and shard. After an error, it returns those that it could read.
func (s *Searcher) Open(ctx context.Context, orderingKey string, limit int) (Open, error) {
	args := []any{tables.KeyArg(orderingKey), limit}

	var open Open
	err := errors.Join(
		s.readShards(ctx, s.History.failures, args, appendTo(&open.Failures, scanKeyFailure)),
		s.readShards(ctx, s.History.openCalls, args, appendTo(&open.Calls, scanKeyCall)),
		s.readShards(ctx, s.History.unpublished, args, appendTo(&open.Unpublished, scanKeyUnpublished)),
	)
	return open, tables.WrapError("read an ordering key's history", err)
}

func (s *Searcher) upperBound(before time.Time) string {
	if before.IsZero() {
		before = endOfTime
	}
	return s.tables.FormatTime(before)
}

// readShards runs a query on every shard, since an ordering key doesn't say where its rows are.
func (s *Searcher) readShards(ctx context.Context, query string, args []any, scan func(row *sql.Rows) error) error {
	ctx, reader, cancel := newReader(ctx)
	defer cancel()

	return s.tables.EachShard(ctx, func(shard *tables.Tables) error {
		return reader.read(ctx, shard, query, args, scan)
	})
}

func appendTo[T any](list *[]T, scan tables.ScanFunc[T]) func(row *sql.Rows) error {
	return func(row *sql.Rows) error {
		var item T
		if err := scan(row, &item); err != nil {
			return err
		}
		*list = append(*list, item)
		return nil
	}
}

func scanKeyClaim(row *sql.Rows, c *Claim) error {
	return row.Scan(&c.SubscriberID, &c.EventID, &c.Topic, tables.Timestamp{To: &c.ClaimedAt})
}

func scanKeyCall(row *sql.Rows, c *KeyCall) error {
	return row.Scan(&c.Name, &c.Key, &c.Event.SubscriberID, &c.Event.EventID,
		tables.Timestamp{To: &c.BegunAt}, &c.IsAnswered, &c.IsUnderWay)
}

func scanKeyFailure(row *sql.Rows, f *idempotency.FailedEvent) error {
	return row.Scan(&f.SubscriberID, &f.EventID, &f.Topic, &f.Error, tables.Timestamp{To: &f.FailedAt}, &f.Times)
}

func scanKeyUnpublished(row *sql.Rows, e *idempotency.UnpublishedEvent) error {
	return row.Scan(&e.SubscriberID, &e.EventID, &e.Topic, tables.Timestamp{To: &e.ClaimedAt}, &e.Messages)
}
