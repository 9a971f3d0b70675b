package parkedevents

import (
	"context"
	"database/sql"
	"fmt"
	"maps"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// isFirst lets an index skip the rows that are behind others.
	isFirst   = "state in ('retrying', 'unavailable', 'stuck')"
	fromFirst = "from {schema}idempotency_parked {by group} where name = ? and " + isFirst
)

// Stats implements [parked.Operator].
func (p *Table) Stats(ctx context.Context) ([]parked.Stats, error) {
	scan := func(rows *sql.Rows, s *parked.Stats) error {
		err := rows.Scan(&s.Name, &s.Events, &s.Bytes, microseconds{&s.ServedAt}, &s.IsServed, &s.IsFull,
			&s.Retrying, &s.Unavailable, &s.Stuck, microseconds{&s.Oldest}, microseconds{&s.OldestStuck})
		s.Behind = s.Events - s.Retrying - s.Unavailable - s.Stuck
		return err
	}
	recent := parked.ServeTimeout.Microseconds()
	return readIfExists(ctx, p, scan, `select n.name, max(n.events), max(n.bytes), max(served_at), max(served_at) > {now} - ?, max(full_at) > {now} - ?,
			count(case state when 'retrying' then 1 end), count(case state when 'unavailable' then 1 end), count(case state when 'stuck' then 1 end),
			min(parked_at), min(case state when 'stuck' then parked_at end)
		from {schema}idempotency_parked_name n left join {schema}idempotency_parked p {by due} on p.name = n.name and `+isFirst+`
		where served_at > {now} - ? or exists (select 1 from {schema}idempotency_parked e {by due} where e.name = n.name)
		group by n.name order by n.name limit 10000`, recent, recent, recent)
}

// Groups implements [parked.Operator].
func (p *Table) Groups(ctx context.Context, limit int) ([]parked.Group, error) {
	scan := func(rows *sql.Rows, g *parked.Group) error {
		var revision int64
		err := rows.Scan(&g.Name, &g.ID, &revision, &g.First, &g.Events, &g.Unavailable, &g.Stuck, &g.Behind, microseconds{&g.Oldest}, encodedText{&g.Error})
		g.Token = fmt.Sprintf(seenFormat, g.Name, revision, g.ID)
		return err
	}
	const stuck = "count(case state when 'stuck' then 1 end)"
	return readIfExists(ctx, p, scan, `select g.*, (select {bytes error} from {schema}idempotency_parked where id = first_id) from (
			select name, error_group, max(joined) as revision, min(id) as first_id, count(*) as events,
				count(case state when 'unavailable' then 1 end) as unavailable, `+stuck+` as stuck, sum(line_events - 1) as behind, min(parked_at) as oldest
			from {schema}idempotency_parked where `+isFirst+` group by name, error_group order by `+stuck+` = 0, events desc, first_id limit ?
		) g order by stuck = 0, events desc, first_id {bounded}`, pageSize(limit))
}

// Errors implements [parked.Operator].
func (p *Table) Errors(ctx context.Context, token string, limit int) (e parked.Errors, err error) {
	name, revision, group, err := parseToken(token)
	if err != nil {
		return e, err
	}
	counts := make(map[string]int64)
	scan := func(rows *sql.Rows, _ *struct{}) error {
		var text string
		err := rows.Scan(encodedText{&text})
		counts[text]++
		return err
	}
	_, err = readIfExists(ctx, p, scan, "select {bytes error} "+fromFirst+" and error_group = ? and joined <= ? {bounded}", name, group, revision)
	return parked.ListErrors(counts, limit), err
}

// Progress implements [parked.Operator].
func (p *Table) Progress(ctx context.Context, name string, since int64) (progress parked.Progress, err error) {
	scan := func(rows *sql.Rows, _ *struct{}) error {
		return rows.Scan(&progress.Now, &progress.Due, &progress.Failed)
	}
	_, err = readIfExists(ctx, p, scan, `select {now}, count(case when failed_at <= ? and state = 'retrying' and due_at <= {now} then 1 end),
		count(case when failed_at > ? then 1 end) `+fromFirst+" and parked_at <= ? limit 1", since, since, name, since)
	return progress, err
}

// List implements [parked.Operator].
func (p *Table) List(ctx context.Context, q parked.Query) ([]parked.Summary, error) {
	where, args := "id > ?", []any{q.After}
	add := func(isSet bool, condition string, values ...any) {
		if isSet {
			where, args = where+" and ("+condition+")", append(args, values...)
		}
	}
	// A server may refuse a text that a person has typed, so those are compared as bytes.
	search := []byte(q.Search)
	add(q.ID != 0, "id = ?", q.ID)
	add(q.Name != "", "{raw name} = ?", []byte(q.Name))
	add(q.SubscriberID != "", "{raw subscriber_id} = ?", []byte(q.SubscriberID))
	add(q.Group != "", "{raw error_group} = ? and "+isFirst, []byte(q.Group))
	add(q.EventID != "", "{raw event_id} = ?", []byte(q.EventID))
	add(q.Search != "", "{inText event_id} or {inText name} or {inText subscriber_id} or {inBytes event_key} or {inBytes error} or "+
		"{raw error_group} = ? and "+isFirst, search, search, search, search, search, search)
	add(q.SameKeyAs != 0, "id = ? or line = (select line from {schema}idempotency_parked where id = ?)", q.SameKeyAs, q.SameKeyAs)
	scan := func(rows *sql.Rows, s *parked.Summary) error {
		return rows.Scan(&s.ID, &s.Name, &s.SubscriberID, &s.EventID, encodedText{&s.Topic}, encodedText{&s.Key}, &s.State, &s.IsRunning, &s.IsAside,
			encodedText{&s.Error}, &s.Group, &s.Attempts, &s.Behind, &s.Bytes, microseconds{&s.ParkedAt}, microseconds{&s.FailedAt}, microseconds{&s.DueAt})
	}
	return readIfExists(ctx, p, scan, `select id, name, subscriber_id, event_id, {bytes substr(topic, 1, ?)}, {bytes substr(event_key, 1, ?)}, state,
			held_until > {now}, line is null, {bytes error}, error_group, attempts, case line_events when 0 then 0 else line_events - 1 end, bytes,
			parked_at, case when error is not null then failed_at end, case when state in ('retrying', 'unavailable') then due_at end
		from {schema}idempotency_parked where `+where+" order by id limit ?", slices.Concat([]any{maxText, maxText}, args, []any{pageSize(q.Limit)})...)
}

// Content implements [parked.Operator].
func (p *Table) Content(ctx context.Context, id int64, maxBytes int) (*parked.Content, error) {
	maxBytes = min(max(0, maxBytes), maxMessageBytes)
	scan := func(rows *sql.Rows, c *parked.Content) error {
		var topic string
		var metadata, stored []byte
		if err := rows.Scan(encodedText{&c.UUID}, tables.Bytes{To: &metadata}, tables.Bytes{To: &c.Payload}, &c.PayloadBytes, encodedText{&topic}, tables.Bytes{To: &stored}); err != nil {
			return err
		}
		notes, msg := notesOf(stored), message.NewMessage("", c.Payload)
		err := tables.DecodeMetadata(metadata, msg)
		c.Metadata, c.Payload = msg.Metadata, msg.Payload
		c.IsCut = cutMetadata(c.Metadata, maxBytes) || len(c.UUID) > maxBytes || c.PayloadBytes > int64(maxBytes) || len(notes.Correction) > maxBytes
		c.Position, c.Correction = notes.Position(topic), notes.Correction[:min(len(notes.Correction), maxBytes)]
		c.UUID = c.UUID[:min(len(c.UUID), maxBytes)]
		return err
	}
	found, err := readIfExists(ctx, p, scan, `select {bytes uuid}, {bytes metadata}, {bytes substr(payload, 1, ?)}, coalesce(length(payload), 0),
			{bytes topic}, {bytes context}
		from {schema}idempotency_parked where id = ? limit 1`, maxBytes, id)
	if err != nil || len(found) == 0 {
		return nil, err
	}
	return &found[0], nil
}

// cutMetadata deletes the entries that do not fit, and reports whether there were any.
func cutMetadata(metadata message.Metadata, room int) (isCut bool) {
	for _, name := range slices.Sorted(maps.Keys(metadata)) {
		if size := len(name) + len(metadata[name]); size <= room {
			room -= size
		} else {
			delete(metadata, name)
			isCut = true
		}
	}
	return isCut
}

// readIfExists is [readAll] for operators, whose store may lack the tables. It also fills in the marks of the text.
func readIfExists[T any](ctx context.Context, p *Table, scan func(rows *sql.Rows, to *T) error, text string, args ...any) (list []T, err error) {
	if err = p.exists(ctx); err == nil {
		list, err = readAll(ctx, p, scan, p.expand(text), args...)
	}
	return list, tables.Describe("read parked events", err)
}

func pageSize(limit int) int {
	if limit <= 0 {
		return 100
	}
	return min(limit, 1000)
}
