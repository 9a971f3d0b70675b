package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	defaultPageSize = 100
	maxPageSize     = 1000
)

// selectSummaries has the columns for [scanSummary], and must be followed by a [listFilter]. Its
// arguments are the maximum lengths of the topic and the ordering key.
const selectSummaries = `select id, name, subscriber_id, event_id, {selectBytes substr(topic, 1, ?)}, {selectBytes substr(event_key, 1, ?)}, state,
			held_until > {now}, line is null, {selectBytes error}, error_group, attempts, case line_events when 0 then 0 else line_events - 1 end, bytes,
			parked_at, case when error is not null then failed_at end, case when state in ('retrying', 'unavailable') then due_at end
		from {schema}idempotency_parked `

// List implements [parked.Operator].
func (t *Table) List(ctx context.Context, q parked.Query) ([]parked.Summary, error) {
	return t.list(ctx, q, newListFilter(q))
}

// SearchIDs implements [parked.Operator].
func (t *Table) SearchIDs(ctx context.Context, text string, limit int) ([]parked.Summary, error) {
	q := parked.Query{Limit: limit}
	where := newListFilter(q)
	where.andMatchesAny(text, idSearches)
	return t.list(ctx, q, where)
}

// Each of these conditions takes the search text as its only argument.
var (
	idSearches = []string{"{textContains event_id}", "{textContains name}", "{textContains subscriber_id}"}

	contentSearches = []string{
		"{bytesContain event_key}",
		"{bytesContain error}",
		"{textToBytes error_group} = ? and " + isHead,
	}
)

// list returns the events that pass a filter for q, through the index that suits q.
func (t *Table) list(ctx context.Context, q parked.Query, where listFilter) (events []parked.Summary, err error) {
	err = t.readForOperator(ctx, func(conn tables.Conn) (err error) {
		switch {
		case q.SameKeyAs != 0:
			events, err = t.listQueue(ctx, conn, q, where)
		case q.EventID != "":
			events, err = t.listByEventID(ctx, conn, q, where)
		default:
			where.and("id > ?", q.After)
			events, err = t.readSummaries(ctx, conn, where, "id")
		}
		return err
	})
	return events, err
}

// listQueue lists the queue of the event [parked.Query.SameKeyAs].
func (t *Table) listQueue(
	ctx context.Context, conn tables.Conn, q parked.Query, where listFilter,
) ([]parked.Summary, error) {
	// [Table.RunFirst] can put a queue out of ID order. The ID still serves if After is gone.
	const placeOfAfter = "(select place from {schema}idempotency_parked where id = ?)"
	where.and("coalesce(place > "+placeOfAfter+", id > ?)", q.After, q.After)

	// The second condition is redundant, but it lets the index skip the earlier pages.
	inQueue := where
	inQueue.index = "{useIndex line}"
	inQueue.and("line = (select line from {schema}idempotency_parked where id = ?)", q.SameKeyAs)
	inQueue.and("place >= coalesce("+placeOfAfter+", 0)", q.After)

	events, err := t.readSummaries(ctx, conn, inQueue, "place")
	if err != nil || len(events) > 0 {
		return events, err
	}

	// The event may belong to no queue. With an OR for that, the first query couldn't use the
	// index.
	where.and("id = ? and line is null", q.SameKeyAs)
	return t.readSummaries(ctx, conn, where, "id")
}

// listByEventID uses the index of event hashes. Those include the name, so it tries each name's.
func (t *Table) listByEventID(
	ctx context.Context, conn tables.Conn, q parked.Query, where listFilter,
) ([]parked.Summary, error) {
	names, err := t.readTotals(ctx, conn)
	if err != nil || len(names) == 0 {
		return nil, err
	}

	list, hashes := inListFunc(names, func(n parked.Totals) any { return hashEvent(n.Name, q.EventID) })
	where.index = "{useIndex event}"
	where.and("event_hash in "+list, hashes...)

	// Adding 0 keeps PostgreSQL from walking the primary key instead.
	where.and("id + 0 > ?", q.After)
	return t.readSummaries(ctx, conn, where, "id + 0")
}

func (t *Table) readSummaries(
	ctx context.Context, conn tables.Conn, where listFilter, order string,
) ([]parked.Summary, error) {
	condition := strings.Join(where.conditions, " and ")
	query := t.expand(selectSummaries + where.index + " where " + condition + " order by " + order + " limit ?")
	args := slices.Concat([]any{maxTextBytes, maxTextBytes}, where.args, []any{where.limit})
	return tables.QueryAll(ctx, conn, scanSummary, query, args...)
}

// listFilter is the WHERE and LIMIT clauses for a [parked.Query]. A copy can be extended
// independently.
type listFilter struct {
	conditions []string
	args       []any
	limit      int

	// index is an optional hint for the planner.
	index string
}

// newListFilter leaves After and SameKeyAs to [Table.list].
func newListFilter(q parked.Query) listFilter {
	filter := listFilter{limit: pageSize(q.Limit)}
	if q.ID != 0 {
		filter.and("id = ?", q.ID)
	}

	// Strings are compared as bytes, because the server may reject an operator's input as invalid
	// text.
	if q.Name != "" {
		filter.and("{textToBytes name} = ?", []byte(q.Name))
	}
	if q.SubscriberID != "" {
		filter.and("{textToBytes subscriber_id} = ?", []byte(q.SubscriberID))
	}
	if q.Group != "" {
		filter.and("{textToBytes error_group} = ? and "+isHead, []byte(q.Group))
	}
	if q.EventID != "" {
		filter.and("{textToBytes event_id} = ?", []byte(q.EventID))
	}
	if q.Search != "" {
		filter.andMatchesAny(q.Search, slices.Concat(idSearches, contentSearches))
	}
	return filter
}

func (f *listFilter) and(condition string, args ...any) {
	f.conditions = append(slices.Clip(f.conditions), "("+condition+")")
	f.args = slices.Concat(f.args, args)
}

func (f *listFilter) andMatchesAny(search string, alternatives []string) {
	args := slices.Repeat([]any{[]byte(search)}, len(alternatives))
	f.and(strings.Join(alternatives, " or "), args...)
}

func pageSize(limit int) int {
	if limit <= 0 {
		return defaultPageSize
	}
	return min(limit, maxPageSize)
}

func scanSummary(rows *sql.Rows, s *parked.Summary) error {
	return rows.Scan(
		&s.ID,
		&s.Name,
		&s.SubscriberID,
		&s.EventID,
		tables.Text{To: &s.Topic},
		tables.Text{To: &s.Key},
		&s.State,
		&s.IsRunning,
		&s.IsAside,
		tables.Text{To: &s.Error},
		&s.Group,
		&s.Attempts,
		&s.Behind,
		&s.Bytes,
		unixMicros{to: &s.ParkedAt},
		unixMicros{to: &s.FailedAt},
		unixMicros{to: &s.DueAt},
	)
}
