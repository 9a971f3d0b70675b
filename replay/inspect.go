package replay

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// This file finds out who wrote which rows. PostgreSQL stamps each row with the transaction that last
// wrote it, in the column xmin, and an event's rows have the same stamp as its claim. Rows that were
// written in a savepoint have a stamp of their own, so they look like other code's.

const (
	// maxListed is how many rows or calls the command prints.
	maxListed = 20

	// maxScannedBytes bounds the search for tables that the flags leave out, which covers the search
	// path and the named tables' schemas. A write to any other table still stops the replay.
	maxScannedBytes = 1 << 30

	inPlaceAdvice = "have the handler update its existing rows (ON CONFLICT DO UPDATE), and use --overwrites instead of --table"

	// ownWriters lists the transactions in which the handler $1 has written undone rows, including
	// those of the replays that were put back.
	ownWriters = `select e.writer from {schema}idempotency_replay r join {schema}idempotency_replay_event e on e.replay_id = r.id
			where r.subscriber_id = $1 and e.writer is not null
		union all select (plan ->> 'writer')::xid from {schema}idempotency_replay where subscriber_id = $1`

	// allOwnWriters adds the transactions of the handler's latest other events.
	allOwnWriters = ownWriters + ` union all select writer from (
			select xmin as writer, claimed_at from {schema}idempotency_claim where subscriber_id = $1 order by claimed_at desc limit 1000000
		) latest group by writer having min(claimed_at) = max(claimed_at)`
)

// inspect saves the list of events, and describes their rows. It fails if another handler has written
// to one, because nothing would run that handler again.
func (c *command) inspect(ctx context.Context, tx txn, events *eventList) (*preview, error) {
	if err := c.saveEvents(ctx, tx, events); err != nil {
		return nil, err
	}

	p := &preview{}
	for _, name := range c.record.Tables {
		match, err := c.matchOf(ctx, tx, name)
		if err != nil {
			return nil, err
		}

		t := tablePreview{name: name, match: match}
		if err := c.inspectTable(ctx, tx, &t, events); err != nil {
			return nil, err
		}
		p.tables = append(p.tables, t)
		p.changedRows += t.changedRows
	}
	return p, nil
}

func (c *command) inspectTable(ctx context.Context, tx txn, t *tablePreview, events *eventList) error {
	rows := t.where(c.listedEvents())

	countEvents := "count(distinct t.event_id)"
	if c.record.IsRebuild {
		countEvents = strconv.Itoa(len(events.inOrder))
	}
	if err := tx.scan(ctx, `select count(*), `+countEvents+rows, nil, &t.rows, &t.events); err != nil {
		return fmt.Errorf("find the events' rows in %s: %w", t.name, err)
	}

	if !c.record.IsRebuild && !slices.Contains(c.record.Unchecked, t.name) {
		if err := c.checkInserted(ctx, tx, t); err != nil {
			return err
		}
	}

	changed := rows + ` and not exists (select from (` + ownWriters + `) own where own.writer = t.xmin)`
	if events.unclaimed > 0 {
		// Without their claims, the rows of older events can't be told from other code's.
		changed += fmt.Sprintf(` and age(t.xmin) <= (select coalesce(max(age(writer)), 2147483647)
			from {schema}idempotency_replay_event where replay_id = %d)`, c.record.ID)
	}

	args := []any{c.subscriberID}
	if err := tx.scan(ctx, `select count(*)`+changed, args, &t.changedRows); err != nil || t.changedRows == 0 {
		return err
	}

	// A restored copy has one transaction for everything, including the handler's own claims.
	others, err := textsByWriter(ctx, tx, `select min(subscriber_id) from {schema}idempotency_claim
		where xmin in (select t.xmin`+changed+`) group by xmin
		having min(claimed_at) = max(claimed_at) and bool_and(subscriber_id <> $1) limit 1`, args...)
	if err != nil {
		return err
	}
	if len(others) > 0 {
		return fmt.Errorf("another handler, %s, was the last to write some of the rows in %s, and the replay would lose its work; "+
			"if the replayed handler writes to that table too, %s", others[0], t.name, inPlaceAdvice)
	}

	t.changed, err = texts(ctx, tx, `select left(to_json(t.*)::text, 200)`+changed+` order by age(t.xmin) limit `+strconv.Itoa(maxListed), args...)
	return err
}

// checkInserted fails if an event has put its ID in an existing row. An upsert locks the row first, which
// leaves its transaction in xmax. A foreign key's lock looks the same, so referenced tables are skipped.
func (c *command) checkInserted(ctx context.Context, tx txn, t *tablePreview) error {
	var isUpserted bool
	err := tx.scan(ctx, `select not exists (select from pg_constraint where confrelid = $2::text::regclass) and (select count(*) > 0`+
		t.where(c.listedEvents())+` and t.xmax = t.xmin and exists (select from {schema}idempotency_replay_event e
			where e.replay_id = $1 and e.event_id = t.event_id::text collate "C" and e.writer = t.xmin))`, []any{c.record.ID, t.name}, &isUpserted)

	if err == nil && isUpserted {
		return lastWriterError(t.name)
	}
	return err
}

func lastWriterError(table string) error {
	return fmt.Errorf("the handler seems to put its event's ID in existing rows of %s, so removing them would lose earlier events' work; "+
		"start again with --overwrites or --undo-sql instead of --table, or with --rebuild; if it doesn't, add --unchecked %[1]s", table)
}

// checkForgottenTables fails if some of the latest events have left rows that the undo doesn't cover.
func (c *command) checkForgottenTables(ctx context.Context, tx txn, p *preview) error {
	err := tx.exec(ctx, fmt.Sprintf(`create temporary table idempotency_sample on commit drop as
		select writer from {schema}idempotency_replay_event where replay_id = %d order by claimed_at desc nulls last limit 10000;
		analyze idempotency_sample`, c.record.ID))
	if err != nil {
		return err
	}

	covered := union(c.record.Overwrites, c.record.Unchecked, c.record.UndoTables)
	if c.record.IsRebuild {
		covered = union(covered, c.record.Tables)
	}

	candidates, err := list[struct{ Name, Part string }](ctx, tx, `select name, part from (
			select `+rootName+` as name, c.oid::regclass::text as part, sum(pg_relation_size(c.oid)) over (order by pg_relation_size(c.oid), c.oid) as bytes
			from pg_class c where c.relkind = 'r' and c.relname !~ '^idempotency_' and `+isUserTable+` and `+rootName+` <> all($1::text[])
				and (pg_table_is_visible(c.oid) or c.relnamespace in (select relnamespace from pg_class where oid = any($3::text[]::regclass[])))
				and has_table_privilege(c.oid, 'select') and not row_security_active(c.oid)
		) sized where bytes <= $2`, covered, maxScannedBytes, c.record.written())
	if err != nil {
		return err
	}

	var forgotten []string
	for _, table := range candidates {
		var isWritten bool
		query := `select count(*) > 0 from only ` + table.Part + ` t where t.xmin in (select writer from idempotency_sample)`

		// If the undo finds rows in a --table, the events' other rows there are older ones that they
		// updated, unless they have no event ID.
		if slices.ContainsFunc(p.tables, func(t tablePreview) bool { return t.name == table.Name && t.rows > 0 }) {
			query += " and t.event_id is null"
		}
		if err := tx.scan(ctx, query, nil, &isWritten); err != nil {
			return err
		}

		if isWritten && slices.Contains(c.record.Tables, table.Name) {
			return fmt.Errorf("the events wrote rows of %s that don't have their IDs in event_id; "+
				"reverse those writes with --undo-sql", table.Name)
		}
		if isWritten {
			forgotten = append(forgotten, table.Name)
		}
	}

	if len(forgotten) > 0 {
		return unnamedTablesError(forgotten)
	}
	return nil
}

func unnamedTablesError(tables []string) error {
	return fmt.Errorf("the handler also writes to %s; for each table, add --table if the handler inserts rows with an event_id, "+
		"--overwrites if it only sets values (x = 5), or else --undo-sql, as for x = x + 5", strings.Join(union(tables), ", "))
}

// checkUndoSQL fails if the user's SQL has reset a value that other code may have set. Subtracting from a
// number keeps other code's changes.
func (c *command) checkUndoSQL(ctx context.Context, tx txn) error {
	if c.record.UndoSQL == "" || c.record.DiscardsChanges {
		return nil
	}

	resets, err := textsByWriter(ctx, tx, `select left(source || ' ' || changes, 200) from {schema}idempotency_replay_copy c
		where replay_id = $2 and writer <> pg_current_xact_id()::xid and jsonb_path_exists(changes, '$.*[0] ? (@.type() != "number")')
			and not exists (select from (`+allOwnWriters+`) own where own.writer = c.writer) limit 3`, c.subscriberID, c.record.ID)
	if err == nil && len(resets) > 0 {
		return fmt.Errorf("--undo-sql changes rows that other code has written to, such as %s; "+
			"leave them out, or add --discard-changes", strings.Join(resets, ", "))
	}
	return err
}

// findLeftovers lists some rows that the events wrote the first time, and that the replay hasn't touched.
func (c *command) findLeftovers(ctx context.Context, tx txn) ([]string, error) {
	var leftovers []string
	for _, table := range c.record.checked() {
		rows, err := textsByWriter(ctx, tx, `select left($3 || ' ' || to_json(t.*), 200) from `+table+` t where t.xmin in (
			select e.writer from {schema}idempotency_replay r join {schema}idempotency_replay_event e on e.replay_id = r.id
			where r.subscriber_id = $1 and e.event_id in (`+c.listedEvents()+`)) limit $2`, c.subscriberID, maxListed, table)
		if err != nil {
			return nil, err
		}
		leftovers = append(leftovers, rows...)
	}
	return leftovers, nil
}

// textsByWriter is [texts] for a query that joins rows by their transactions. No index covers those, so a
// nested loop takes quadratic time, and a LIMIT or stale statistics would make PostgreSQL choose one.
func textsByWriter(ctx context.Context, tx txn, query string, args ...any) ([]string, error) {
	if err := tx.exec(ctx, `set local enable_nestloop = off`); err != nil {
		return nil, err
	}

	values, err := texts(ctx, tx, query, args...)
	if err != nil {
		return nil, err
	}
	return values, tx.exec(ctx, `set local enable_nestloop = default`)
}
