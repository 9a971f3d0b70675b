package parkedevents

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const countStuck = "count(case state when 'stuck' then 1 end)"

// selectStats summarizes each name that has events or was served recently, in the columns for
// [scanStats]. All three arguments are the period that counts as recent.
//
// The join repeats the name's row for each head, so max only serves to pick that row's values.
const selectStats = `select n.name, max(n.events), max(n.bytes), max(served_at), max(served_at) > {now} - ?, max(full_at) > {now} - ?,
			count(case state when 'retrying' then 1 end), count(case state when 'unavailable' then 1 end), ` + countStuck + `,
			min(parked_at), min(case state when 'stuck' then parked_at end)
		from {schema}idempotency_parked_name n left join {schema}idempotency_parked p {useIndex due} on p.name = n.name and ` + isHead + `
		where served_at > {now} - ? or exists (select 1 from {schema}idempotency_parked e {useIndex due} where e.name = n.name)
		group by n.name order by n.name limit 10000`

// Stats implements [parked.Operator].
func (t *Table) Stats(ctx context.Context) ([]parked.Stats, error) {
	recent := parked.HeartbeatTimeout.Microseconds()
	return queryForOperator(ctx, t, scanStats, selectStats, recent, recent, recent)
}

func scanStats(rows *sql.Rows, s *parked.Stats) error {
	err := rows.Scan(
		&s.Name,
		&s.Events,
		&s.Bytes,
		unixMicros{to: &s.ServedAt},
		&s.IsServed,
		&s.IsFull,
		&s.Retrying,
		&s.Unavailable,
		&s.Stuck,
		unixMicros{to: &s.Oldest},
		unixMicros{to: &s.OldestStuck},
	)
	if err != nil {
		return err
	}

	s.Behind = s.Events - s.Retrying - s.Unavailable - s.Stuck
	return nil
}

// selectTotals is for [Table.readTotals]. Both arguments are the period that counts as recent.
const selectTotals = `select name, events, served_at > {now} - ?, full_at > {now} - ?,
			(select subscriber_id from {schema}idempotency_parked p {useIndex due} where p.name = n.name {inIndexOrder state} limit 1)
		from {schema}idempotency_parked_name n order by name {noLimit}`

// Totals implements [parked.Operator].
func (t *Table) Totals(ctx context.Context) (totals []parked.Totals, err error) {
	err = t.readForOperator(ctx, func(conn tables.Conn) (err error) {
		totals, err = t.readTotals(ctx, conn)
		return err
	})
	return totals, err
}

func (t *Table) readTotals(ctx context.Context, conn tables.Conn) ([]parked.Totals, error) {
	var all []parked.Totals
	collect := func(rows *sql.Rows) error {
		var (
			totals       parked.Totals
			subscriberID sql.NullString
		)
		err := rows.Scan(&totals.Name, &totals.Events, &totals.IsServed, &totals.IsFull, &subscriberID)

		// The count can be wrong after someone has changed the tables with SQL, so it doesn't
		// decide.
		if hasEvents := subscriberID.Valid; hasEvents {
			totals.SubscriberID = subscriberID.String
			all = append(all, totals)
		}
		return err
	}

	recent := parked.HeartbeatTimeout.Microseconds()
	err := tables.QueryEach(ctx, conn, collect, t.expand(selectTotals), recent, recent)
	return all, err
}

// selectGroups summarizes the error groups, each with the error of its oldest event. Groups with
// stuck events come first, and larger groups before smaller ones.
const selectGroups = `select g.*, (select {selectBytes error} from {schema}idempotency_parked where id = first_id) from (
			` + selectGroupTotals + `
		) g order by stuck = 0, events desc, first_id {noLimit}`

// selectGroupTotals has every column for [scanGroup] except the error. It takes the maximum number
// of groups.
const selectGroupTotals = `select name, error_group, max(joined) as revision, min(id) as first_id, count(*) as events,
				count(case state when 'unavailable' then 1 end) as unavailable, ` + countStuck + ` as stuck, sum(line_events - 1) as behind, min(parked_at) as oldest
			from {schema}idempotency_parked where ` + isHead + ` group by name, error_group order by ` + countStuck + ` = 0, events desc, first_id limit ?`

// Groups implements [parked.Operator].
func (t *Table) Groups(ctx context.Context, limit int) ([]parked.Group, error) {
	return queryForOperator(ctx, t, scanGroup, selectGroups, pageSize(limit))
}

func scanGroup(rows *sql.Rows, g *parked.Group) error {
	var revision int64
	err := rows.Scan(
		&g.Name,
		&g.ID,
		&revision,
		&g.First,
		&g.Events,
		&g.Unavailable,
		&g.Stuck,
		&g.Behind,
		unixMicros{to: &g.Oldest},
		tables.Text{To: &g.Error},
	)
	if err != nil {
		return err
	}

	g.Token = groupToken{name: g.Name, revision: revision, group: g.ID}.String()
	return nil
}

// GroupOf implements [parked.Operator].
func (t *Table) GroupOf(ctx context.Context, id, revision int64) (string, error) {
	const query = "select error_group from {schema}idempotency_parked where id = ? and joined <= ? and " + isHead +
		" limit 1"

	groups, err := queryForOperator(ctx, t, tables.ScanValue[string], query, id, revision)
	if len(groups) == 0 {
		return "", err
	}
	return groups[0], err
}

// selectErrors returns the error of each event in a group. It takes the name, group and revision of
// a [groupToken].
const selectErrors = "select {selectBytes error} " + fromHeads + " and error_group = ? and joined <= ? {noLimit}"

// Errors implements [parked.Operator].
func (t *Table) Errors(ctx context.Context, token string, limit int) (parked.Errors, error) {
	parsed, err := parseGroupToken(token)
	if err != nil {
		return parked.Errors{}, err
	}

	counts := make(map[string]int64)
	countError := func(rows *sql.Rows) error {
		var text string
		err := rows.Scan(tables.Text{To: &text})
		counts[text]++
		return err
	}

	err = t.readForOperator(ctx, func(conn tables.Conn) error {
		return tables.QueryEach(ctx, conn, countError, t.expand(selectErrors), parsed.name, parsed.group, parsed.revision)
	})
	return parked.ListErrors(counts, limit), err
}

// selectProgress returns the fields of [parked.Progress] for the heads that were already parked at
// a given time. Its third argument is the name, and the others are all that time.
const selectProgress = `select {now}, count(case when failed_at <= ? and state = 'retrying' and due_at <= {now} then 1 end),
		count(case when failed_at > ? then 1 end) ` + fromHeads + " and parked_at <= ? limit 1"

// Progress implements [parked.Operator].
func (t *Table) Progress(ctx context.Context, name string, since int64) (parked.Progress, error) {
	var progress parked.Progress
	scan := func(rows *sql.Rows) error {
		return rows.Scan(&progress.Now, &progress.Due, &progress.Failed)
	}

	err := t.readForOperator(ctx, func(conn tables.Conn) error {
		return tables.QueryEach(ctx, conn, scan, t.expand(selectProgress), since, since, name, since)
	})
	return progress, err
}
