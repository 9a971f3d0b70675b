package replay

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// eventsPerInsert bounds the size of a statement.
	eventsPerInsert = 20_000

	// lockedTables lists the tables that this transaction has written to, or tried to. Unlike a
	// trigger, its locks cover every table. TRUNCATE takes the second mode.
	lockedTables = `select ` + rootName + ` from pg_locks l join pg_class c on c.oid = l.relation
		where l.pid = pg_backend_pid() and l.mode in ('RowExclusiveLock', 'AccessExclusiveLock') and ` + isUserTable

	// changeCounts has the number of rows that this session has written in each table.
	changeCounts = `select coalesce(json_object_agg(name, n), '{}') from (
		select ` + rootName + ` as name, sum(n_tup_ins + n_tup_upd + n_tup_del) as n from pg_stat_xact_user_tables s join pg_class c on c.oid = s.relid
		where n_tup_ins + n_tup_upd + n_tup_del > 0 and ` + isUserTable + ` group by 1) counts`
)

var errRehearsed = errors.New("the rehearsal is over")

// preview is what the undo does.
type preview struct {
	tables []tablePreview

	// changedRows counts the rows to remove that other code has written to.
	changedRows int64
}

type tablePreview struct {
	name string

	// match is the condition for a row t of the events that "{events}" stands for.
	match string

	// events is the number of events that have rows.
	rows, events int64

	// changed lists a few of the changedRows.
	changedRows int64
	changed     []string
}

// rehearse runs the undo and rolls it back, so that no row stays locked while the user reads the plan.
func (c *command) rehearse(ctx context.Context, events *eventList) (*preview, error) {
	c.printf("Checking the tables.\n")

	var p *preview
	err := c.db.transact(ctx, func(tx txn) (err error) {
		if p, err = c.inspect(ctx, tx, events); err != nil {
			return err
		}
		if c.record.UndoTables, err = c.runUndoSQL(ctx, tx, p); err != nil {
			return err
		}
		if err := c.checkForgottenTables(ctx, tx, p); err != nil {
			return err
		}
		if err := c.removeRows(ctx, tx, p); err != nil {
			return err
		}
		return errRehearsed
	})
	if !errors.Is(err, errRehearsed) {
		return nil, err
	}
	return p, nil
}

// undo moves the events' claims and rows to the copy.
func (c *command) undo(ctx context.Context, events *eventList, shown *preview) error {
	c.printf("Undoing %d events.\n", len(events.inOrder))

	return c.db.transact(ctx, func(tx txn) error {
		// This locks the record first, so that the next command waits for the outcome.
		if err := c.save(ctx, tx); err != nil {
			return err
		}
		if err := tx.scan(ctx, `select pg_current_xact_id()::xid::text from `+startCopy, []any{c.record.ID}, &c.record.Writer); err != nil {
			return err
		}

		p, err := c.inspect(ctx, tx, events)
		if err != nil {
			return err
		}
		if p.changedRows > shown.changedRows && !c.record.DiscardsChanges {
			return errors.New("other code has changed more rows since the plan was shown; run the command again")
		}

		written, err := c.runUndoSQL(ctx, tx, p)
		if err != nil {
			return err
		}
		if uncopied := without(written, c.record.written()); len(uncopied) > 0 {
			return fmt.Errorf("--undo-sql now writes to %q too; run the command again", uncopied)
		}
		if err := c.checkUndoSQL(ctx, tx); err != nil {
			return err
		}
		if err := c.removeRows(ctx, tx, p); err != nil {
			return err
		}

		var isComplete bool
		err = tx.scan(ctx, `with removed as (delete from {schema}idempotency_claim c using {schema}idempotency_replay_event e
				where e.replay_id = $4 and e.event_id = c.event_id and `+isProcessed+` returning 1)
			select (select count(*) from removed) = count(*) from {schema}idempotency_claim c where `+isChosen,
			append(c.chosenArgs(), c.record.ID), &isComplete)
		if err != nil {
			return err
		}
		if !isComplete {
			return errors.New("the handler has processed more events, because someone resumed it; run the command again")
		}
		return c.advance(ctx, tx, stateUndone, "replay")
	})
}

// saveEvents stores the list of events, with a copy of their claims.
func (c *command) saveEvents(ctx context.Context, tx txn, events *eventList) error {
	for chunk := range slices.Chunk(events.inOrder, eventsPerInsert) {
		ids, fingerprints := make([]string, len(chunk)), make([][]byte, len(chunk))
		for i, e := range chunk {
			ids[i], fingerprints[i] = e.id, e.fingerprint
		}

		err := tx.exec(ctx, `insert into {schema}idempotency_replay_event
			select $1, e.id, c.claimed_at, c.topic, nullif(e.fingerprint, ''), c.xmin, c.ordering_key
			from unnest($3::text[], $4::bytea[]) e (id, fingerprint) left join lateral (
				select claimed_at, topic, xmin, ordering_key from {schema}idempotency_claim
				where subscriber_id = (select $2::text) and event_id = e.id offset 0
			) c on true`, c.record.ID, c.subscriberID, ids, fingerprints)
		if err != nil {
			return err
		}
	}
	if err := tx.exec(ctx, `analyze {schema}idempotency_replay_event`); err != nil {
		return err
	}

	// Claims of different times in one transaction are a restored copy, which says nothing about rows.
	return tx.exec(ctx, `update {schema}idempotency_replay_event set writer = null where replay_id = $1 and writer in (
		select writer from {schema}idempotency_replay_event where replay_id = $1 group by writer having min(claimed_at) < max(claimed_at))`,
		c.record.ID)
}

// listedEvents returns a query for the IDs of the replay's events.
func (c *command) listedEvents() string {
	return `select event_id from {schema}idempotency_replay_event where replay_id = ` + strconv.FormatInt(c.record.ID, 10)
}

// matchOf returns the condition for the rows t of a --table that belong to the events in {events}.
func (c *command) matchOf(ctx context.Context, tx txn, table string) (string, error) {
	if c.record.IsRebuild {
		return "true", nil
	}

	var types map[string]string
	err := tx.scan(ctx, `select json_object_agg(attname, format_type(atttypid, -1)) from pg_attribute where attrelid = $1::text::regclass`,
		[]any{table}, jsonColumn{&types})
	if err != nil {
		return "", err
	}
	if types["event_id"] == "" {
		return "", fmt.Errorf("%s has no event_id column, so --table can't find its rows; reverse the handler's writes with --undo-sql instead, "+
			"by deleting what it inserted and subtracting what it added", table)
	}

	// Converting the IDs rather than the column lets an index on the column help.
	match := `t.event_id in (select (event_id collate "default")::` + types["event_id"] + ` from ({events}) e)`
	if types["subscriber_id"] == "" {
		return match, nil
	}

	// A column of that name may also be about the user's own subscribers.
	isOwn := `t.subscriber_id::text = ` + tables.Literal(c.subscriberID)
	var isShared bool
	err = tx.scan(ctx, `select exists (select from `+table+` t where `+isOwn+`)`, nil, &isShared)
	if isShared {
		match += " and " + isOwn
	}
	return match, err
}

func (t tablePreview) where(events string) string {
	return " from " + t.name + " t where " + strings.Replace(t.match, "{events}", events, 1)
}

// runUndoSQL runs the user's SQL, and returns the tables that it has written to.
func (c *command) runUndoSQL(ctx context.Context, tx txn, p *preview) ([]string, error) {
	if c.record.UndoSQL == "" {
		return nil, nil
	}

	removed := map[string]string{"claim": fmt.Sprintf(`select event_id, claimed_at, topic
		from {schema}idempotency_replay_event where replay_id = %d`, c.record.ID)}
	for _, t := range p.tables {
		var name string
		if err := tx.scan(ctx, `select relname from pg_class where oid = $1::text::regclass`, []any{t.name}, &name); err != nil {
			return nil, err
		}
		if removed[name] != "" {
			return nil, fmt.Errorf("removed_%s would stand for two tables; remove the rows of %s in --undo-sql instead", name, t.name)
		}
		removed[name] = "select *" + t.where(c.listedEvents())
	}

	for name, query := range removed {
		table := tables.Quote(`"`, "removed_"+name)
		if err := tx.exec(ctx, `create temporary table `+table+` on commit drop as `+query+`; analyze `+table); err != nil {
			return nil, err
		}
	}

	// EXECUTE refuses a COMMIT, which would make the rehearsal real.
	block := `begin execute ` + tables.Literal(c.record.UndoSQL) + `; end`
	if _, err := tx.conn.ExecContext(ctx, `do `+tables.Literal(block)); err != nil {
		return nil, fmt.Errorf("--undo-sql failed; it must be plain SQL, without BEGIN or COMMIT: %w", err)
	}

	replaced, err := texts(ctx, tx, lockedTables+` and l.mode = 'AccessExclusiveLock'`)
	if err != nil {
		return nil, err
	}
	if len(replaced) > 0 {
		return nil, fmt.Errorf("--undo-sql truncates, creates or alters %q, which can't be put back; use only INSERT, UPDATE and DELETE", replaced)
	}

	written, err := texts(ctx, tx, lockedTables)
	return union(written), err
}

// removeRows deletes the events' rows, and fails if that affects any others.
func (c *command) removeRows(ctx context.Context, tx txn, p *preview) error {
	var removed []int64
	counts, err := countWrites(ctx, tx, func() error {
		return tx.scan(ctx, deletion(p.tables, c.listedEvents()), nil, jsonColumn{&removed})
	})
	if sqlstate.Of(err) == sqlstate.ForeignKeyViolation {
		return fmt.Errorf("other rows refer to the ones to remove; %s: %w", referencedAdvice, err)
	}
	if err != nil {
		return err
	}

	for i, t := range p.tables {
		counts[t.name] -= removed[i]
	}
	for table, n := range counts {
		if n > 0 && !slices.Contains(c.record.Unchecked, table) {
			return fmt.Errorf("removing the rows would change %d other rows in %s, through a foreign key or a trigger; "+
				"if that does no harm, add --unchecked %[2]s; %s", n, table, referencedAdvice)
		}
	}
	return nil
}

// countWrites returns how many rows write changes in each table, including through deferred constraints.
func countWrites(ctx context.Context, tx txn, write func() error) (map[string]int64, error) {
	var before, after map[string]int64
	if err := tx.scan(ctx, changeCounts, nil, jsonColumn{&before}); err != nil {
		return nil, err
	}
	if err := write(); err != nil {
		return nil, err
	}
	if err := tx.exec(ctx, `set constraints all immediate`); err != nil {
		return nil, err
	}

	err := tx.scan(ctx, changeCounts, nil, jsonColumn{&after})
	for table := range after {
		after[table] -= before[table]
	}
	return after, err
}

const referencedAdvice = "if the handler wrote those too, add their --table or reverse them in --undo-sql; " +
	"otherwise, " + inPlaceAdvice

// deletion returns a statement that deletes some events' rows, and returns each table's count. Foreign
// keys are checked at the end of a statement, so the order of the tables doesn't matter.
func deletion(previews []tablePreview, events string) string {
	deletes := []string{"nothing as (select)"}
	var counts []string
	for i, t := range previews {
		deletes = append(deletes, fmt.Sprintf("deleted_%d as (delete%s returning 1)", i, t.where(events)))
		counts = append(counts, fmt.Sprintf("(select count(*) from deleted_%d)", i))
	}
	return "with " + strings.Join(deletes, ", ") + " select json_build_array(" + strings.Join(counts, ", ") + ")"
}
