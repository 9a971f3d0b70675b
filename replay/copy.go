package replay

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

const (
	// lockTimeout is how long other statements may queue behind a change to a table's triggers. It's
	// long enough for PostgreSQL to cancel an autovacuum.
	lockTimeout = 2 * time.Second

	// startCopy is a table function that turns on the triggers for the rest of a transaction of replay $1.
	startCopy = `set_config('idempotency.replay', $1::bigint::text, true)`

	// createCopier makes the triggers' function. Its settings keep a session's own from changing how
	// a row is written, and it works for a handler that switches to another role.
	createCopier = `create or replace function {schema}idempotency_replay_copy_row() returns trigger language plpgsql security definer
		set search_path = pg_catalog, pg_temp set datestyle = 'ISO' set intervalstyle = 'postgres' set extra_float_digits = 3 as `

	copierBody = `declare changes jsonb; writer xid; begin
		if tg_op <> 'INSERT' then
			writer := old.xmin;
		end if;
		if tg_op = 'UPDATE' then
			select jsonb_object_agg(key, jsonb_build_array(o.value, n.value)) into changes
			from jsonb_each(to_jsonb(old)) o join jsonb_each(to_jsonb(new)) n using (key) where o.value <> n.value;
		end if;
		insert into {schema}idempotency_replay_copy (replay_id, source, part, old_row, new_row, writer, changes)
		values (current_setting('idempotency.replay')::bigint, tg_argv[0], tg_relid::regclass::text,
			case when tg_op <> 'INSERT' then old::text end, case when tg_op <> 'DELETE' then new::text end, writer, changes);
		return null;
	end`

	copiedTables = `select ` + rootName + ` from pg_trigger t join pg_class c on c.oid = t.tgrelid
		where t.tgfoid = to_regproc('{schema}idempotency_replay_copy_row') and not c.relispartition`
)

// startCopying gives each table a trigger that copies the rows which the replay changes. It doesn't
// run for any other transaction.
func (c *command) startCopying(ctx context.Context) error {
	var copied []string
	err := c.db.transact(ctx, func(tx txn) (err error) {
		revoke := `; revoke execute on function {schema}idempotency_replay_copy_row from public`
		if _, err := tx.conn.ExecContext(ctx, tx.fill(createCopier)+tables.Literal(tx.fill(copierBody))+tx.fill(revoke)); err != nil {
			return err
		}
		copied, err = texts(ctx, tx, copiedTables)
		return err
	})
	if err != nil {
		return err
	}

	for _, table := range without(c.record.written(), copied) {
		create := `create trigger idempotency_replay after insert or update or delete on ` + table + ` for each row
			when (current_setting('idempotency.replay', true) <> '') execute function {schema}idempotency_replay_copy_row(` + tables.Literal(table) + `)`

		for err = c.alter(ctx, create); sqlstate.IsLockTimeout(err); err = c.alter(ctx, create) {
			c.printf("Waiting for the transactions that write to %s.\n", table)
			wait.Sleep(ctx, lockTimeout)
		}
		if err != nil {
			return fmt.Errorf("add a trigger to %s: %w", table, err)
		}
	}
	return nil
}

// stopCopying drops the triggers. A backup can prevent that for hours, and they do no harm meanwhile.
func (c *command) stopCopying(ctx context.Context) {
	var copied []string
	_ = c.db.transact(ctx, func(tx txn) (err error) { // The next step reports an outage.
		copied, err = texts(ctx, tx, copiedTables)
		return err
	})

	for _, table := range copied {
		drop := `drop trigger idempotency_replay on ` + table
		if err := c.alter(ctx, drop); err != nil {
			c.printf("An unused trigger is left on %s (%v). When that's convenient, run: %s\n", table, err, drop)
		}
	}
}

func (c *command) alter(ctx context.Context, statement string) error {
	return c.db.transact(ctx, func(tx txn) error {
		return tx.exec(ctx, fmt.Sprintf(`set local lock_timeout = %d; %s`, lockTimeout.Milliseconds(), statement))
	})
}

// putBack gives up an unfinished replay.
func (c *command) putBack(ctx context.Context) error {
	switch c.record.State { //nolint:exhaustive // A replay in another state only has to end.
	case statePlanned:
		c.printf("The replay hadn't undone anything yet.\n")
		return c.abandon(ctx)
	case "":
		return errors.New("the handler has no unfinished replay; new events may have built on a finished one, " +
			"so to change its result, fix the handler and replay again")
	}

	if err := c.pause(ctx, c.subscriberID); err != nil {
		return err
	}

	c.printf("Putting back the old rows and claims.\n")
	err := c.db.transact(ctx, func(tx txn) error {
		if err := c.save(ctx, tx); err != nil {
			return err
		}
		if err := c.restoreClaims(ctx, tx); err != nil {
			return err
		}
		if err := c.restoreRows(ctx, tx); err != nil {
			return err
		}
		if err := tx.scan(ctx, `select pg_current_xact_id()::xid::text`, nil, &c.record.Writer); err != nil {
			return err
		}
		return c.advance(ctx, tx, statePutBack, "replay-put-back")
	})
	if err != nil {
		return fmt.Errorf("put back the replay: %w", err)
	}
	return c.end(ctx)
}

func (c *command) restoreClaims(ctx context.Context, tx txn) error {
	overtaking, err := c.countOvertaking(ctx, tx)
	if err != nil {
		return err
	}

	// An instance may have acked a new event as a duplicate, so nothing would run it again.
	var hasRunUnclaimed bool
	args := []any{c.subscriberID, c.record.ID}
	err = tx.scan(ctx, `select exists (select from {schema}idempotency_replay_event e
		where replay_id = $2 and claimed_at is null and not `+isRemaining+`)`, args, &hasRunUnclaimed)
	if err != nil {
		return err
	}
	if overtaking > 0 || hasRunUnclaimed && c.record.MayHaveNewEvents {
		return errors.New("events that the old rows may lack have run since the undo, so the replay can only be finished")
	}

	// Only an update can give a claim its topic during the pause.
	const join = `{schema}idempotency_replay_event e where c.subscriber_id = $1 and e.replay_id = $2 and e.event_id = c.event_id`
	for _, statement := range []string{
		`delete from {schema}idempotency_claim c using ` + join,
		`insert into {schema}idempotency_claim (subscriber_id, event_id, claimed_at, topic, fingerprint, ordering_key)
			select $1, event_id, claimed_at, '` + pause.ReplayTopic + `', fingerprint, ordering_key
			from {schema}idempotency_replay_event where replay_id = $2 and claimed_at is not null`,
		`update {schema}idempotency_claim c set topic = e.topic from ` + join,
	} {
		if err := tx.exec(ctx, statement, args...); err != nil {
			return err
		}
	}
	return nil
}

// copiedPart is a table or partition that has rows in the copy. The lists have quoted names.
type copiedPart struct {
	Name                       string
	Insertable, Updatable, Key []string
	Triggers                   []string
}

// restoreRows reverses every change in the copy with one statement, since foreign keys are only checked
// at its end.
func (c *command) restoreRows(ctx context.Context, tx txn) error {
	parts, err := list[copiedPart](ctx, tx, `select part as name,
			array_agg(quote_ident(attname)) as insertable,
			array_agg(quote_ident(attname)) filter (where attidentity <> 'a') as updatable,
			array_agg(quote_ident(attname)) filter (where attnum = any(i.indkey)) as key,
			array(select quote_ident(tgname) from pg_trigger
				where tgrelid = part::regclass and not tgisinternal and tgenabled = 'O' and tgname <> 'idempotency_replay') as triggers
		from (select distinct part from {schema}idempotency_replay_copy where replay_id = $1 and source <> $2) copied
		join pg_attribute on attrelid = part::regclass and attnum > 0 and not attisdropped and attgenerated = ''
		left join pg_index i on i.indrelid = attrelid and i.indisprimary
		group by part`, c.record.ID, callSource)
	if err != nil || len(parts) == 0 {
		return err
	}

	// What the user's triggers wrote is in the copy too, so they must not run again.
	var steps []string
	var disable, enable string
	for i, part := range parts {
		prefix := fmt.Sprintf("idempotency_part_%d_", i)
		if err := c.findDifference(ctx, tx, part, prefix); err != nil {
			return err
		}
		steps = append(steps, part.restoration(prefix))

		for _, trigger := range part.Triggers {
			disable += "alter table " + part.Name + " disable trigger " + trigger + "; "
			enable += "alter table " + part.Name + " enable trigger " + trigger + "; "
		}
	}

	counts, err := countWrites(ctx, tx, func() error { return tx.exec(ctx, disable+`with `+strings.Join(steps, ", ")+` select`) })
	if err != nil {
		return err
	}
	for table, n := range counts {
		if n > 0 && !slices.Contains(c.record.written(), table) {
			return fmt.Errorf("%d rows of %s refer to rows that the replay wrote; finish the replay, or remove those references", n, table)
		}
	}
	return tx.exec(ctx, enable+"select")
}

const (
	// copiedImages has the rows that the replay has removed from {part} or added to it. A row's text depends
	// on the session that wrote it, so only the parsed rows can be compared.
	copiedImages = `create temporary table {p}images on commit drop as select id, n, image::{part} as r
			from {schema}idempotency_replay_copy, lateral (values (old_row, -1), (new_row, 1)) v (image, n)
			where replay_id = {id} and part = {name} and image is not null;
		create temporary table {p}net on commit drop as select r::text as image, sum(n) as n from {p}images group by 1 having sum(n) <> 0;
		analyze {p}images, {p}net;
		create temporary table {p}intact on commit drop as select place, image from (
			select t.ctid as place, net.*, row_number() over (partition by net.image) as nth
			from only {part} t join {p}net net on net.image = (t.*)::text
		) numbered where nth <= n;`

	differenceByKey = `create temporary table {p}old on commit drop as select (r).*
			from (select distinct on ({(r).key}) r, n from {p}images order by {(r).key}, id, n) first where n < 0;
		create temporary table {p}new on commit drop as select t.ctid as place
			from only {part} t where ({t.key}) in (select {(r).key} from {p}images);`

	differenceByText = `create temporary table {p}old on commit drop as select (r).*
			from (select image::{part} as r from {p}net, generate_series(1, -n) offset 0) parsed;
		create temporary table {p}new on commit drop as select place from {p}intact;`
)

// findDifference fills two temporary tables. "old" has the rows that have to come back, and "new" locates
// the rows that are in their place.
func (c *command) findDifference(ctx context.Context, tx txn, part copiedPart, prefix string) error {
	difference := differenceByText
	if len(part.Key) > 0 {
		difference = differenceByKey
	}

	fill := strings.NewReplacer("{p}", prefix, "{part}", part.Name, "{name}", tables.Literal(part.Name), "{id}", strconv.FormatInt(c.record.ID, 10),
		"{(r).key}", qualify("(r).", part.Key), "{t.key}", qualify("t.", part.Key))
	if err := tx.exec(ctx, fill.Replace(copiedImages+difference+`analyze {p}old, {p}new, {p}intact`)); err != nil {
		return fmt.Errorf("read the copy of %s, whose columns must not have changed: %w", part.Name, err)
	}

	changed, err := texts(ctx, tx, fill.Replace(`select left(image, 200) from {p}net left join (
		select image, count(*) as found from {p}intact group by image) f using (image) where n > coalesce(found, 0) limit 3`))
	if err == nil && len(changed) > 0 && !c.flags.DiscardsChanges {
		return fmt.Errorf("other code has changed rows in %s since the replay wrote them as %q; "+
			"finish the replay, or save those changes and add --discard-changes", part.Name, changed)
	}
	return err
}

// restoration returns the steps that put back a part's rows. It updates a row whose primary key
// remains, because deleting it could cascade. Each step waits for the one before, which frees unique
// values.
func (p copiedPart) restoration(prefix string) string {
	isSameRow, update := "false", "select"
	if len(p.Key) > 0 && len(p.Updatable) > 0 {
		isSameRow = "(" + qualify("t.", p.Key) + ") = (" + qualify("o.", p.Key) + ")"
		update = `update only {part} t set (` + qualify("", p.Updatable) + `) = row(` + qualify("o.", p.Updatable) + `)
			from {p}old o, {p}new n where t.ctid = n.place and {same} and (select count(*) from {p}deleted) >= 0 returning 1`
	}

	steps := `{p}deleted as (delete from only {part} t using {p}new n
			where t.ctid = n.place and not exists (select from {p}old o where {same}) returning 1),
		{p}updated as (` + update + `),
		{p}inserted as (insert into {part} (` + qualify("", p.Insertable) + `) overriding system value
			select ` + qualify("o.", p.Insertable) + ` from {p}old o
			where not exists (select from only {part} t join {p}new n on t.ctid = n.place where {same})
				and (select count(*) from {p}deleted) + (select count(*) from {p}updated) >= 0)`
	return strings.NewReplacer("{p}", prefix, "{part}", p.Name, "{same}", isSameRow).Replace(steps)
}

func qualify(alias string, columns []string) string {
	return alias + strings.Join(columns, ", "+alias)
}
