package parkedevents

import (
	"context"
	"database/sql"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

const (
	defaultPageSize = 100
	maxPageSize     = 1000
)

// selectSummaries has the columns for [scanSummary], and must be followed by a condition. Its
// arguments are the maximum lengths of the topic and the ordering key.
const selectSummaries = `select id, name, subscriber_id, event_id, {selectBytes substr(topic, 1, ?)}, {selectBytes substr(event_key, 1, ?)}, state,
			held_until > {now}, line is null, {selectBytes error}, error_group, attempts, case line_events when 0 then 0 else line_events - 1 end, bytes,
			parked_at, case when error is not null then failed_at end, case when state in ('retrying', 'unavailable') then due_at end
		from {schema}idempotency_parked where `

// List implements [parked.Operator].
func (t *Table) List(ctx context.Context, q parked.Query) ([]parked.Summary, error) {
	return t.list(ctx, newListFilter(q), q.Limit)
}

// SearchIDs implements [parked.Operator].
func (t *Table) SearchIDs(ctx context.Context, text string, limit int) ([]parked.Summary, error) {
	where := newListFilter(parked.Query{})
	where.andMatchesAny(text, idSearches)
	return t.list(ctx, where, limit)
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

func (t *Table) list(ctx context.Context, where listFilter, limit int) ([]parked.Summary, error) {
	query := selectSummaries + where.condition + " order by " + where.order + " limit ?"
	args := slices.Concat([]any{maxTextBytes, maxTextBytes}, where.args, []any{pageSize(limit)})
	return queryForOperator(ctx, t, scanSummary, query, args...)
}

// listFilter is the WHERE and ORDER BY clauses for a [parked.Query].
type listFilter struct {
	condition string
	order     string
	args      []any
}

func newListFilter(q parked.Query) listFilter {
	filter := listFilter{condition: "id > ?", order: "id", args: []any{q.After}}
	if q.SameKeyAs != 0 {
		// [Table.RunFirst] can put a queue out of ID order. The ID still serves if After is gone.
		const isBehind = "coalesce(place > (select place from {schema}idempotency_parked where id = ?), id > ?)"
		filter = listFilter{condition: isBehind, order: "place", args: []any{q.After, q.After}}
	}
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

	if q.SameKeyAs != 0 {
		const isInSameQueue = "id = ? or line = (select line from {schema}idempotency_parked where id = ?)"
		filter.and(isInSameQueue, q.SameKeyAs, q.SameKeyAs)
	}
	return filter
}

func (f *listFilter) and(condition string, args ...any) {
	f.condition += " and (" + condition + ")"
	f.args = append(f.args, args...)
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
		encodedText{to: &s.Topic},
		encodedText{to: &s.Key},
		&s.State,
		&s.IsRunning,
		&s.IsAside,
		encodedText{to: &s.Error},
		&s.Group,
		&s.Attempts,
		&s.Behind,
		&s.Bytes,
		unixMicros{to: &s.ParkedAt},
		unixMicros{to: &s.FailedAt},
		unixMicros{to: &s.DueAt},
	)
}
