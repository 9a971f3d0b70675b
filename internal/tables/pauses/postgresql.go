package pauses

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// pgFunction is the function that all the triggers in a schema share.
const pgFunction = "idempotency_pause()"

// pgFunctionBody refuses a claim if the pause's row exists.
//
// At Repeatable Read, a claim that waited for the trigger to be created has a snapshot that may be
// too old to include the row. Such a snapshot can't see the trigger's own entry in pg_trigger
// either, which is younger than the row, so the function also refuses a claim in that case.
//
// The function doesn't name its table, so it keeps working if the schema is renamed.
var pgFunctionBody = ` returns trigger language plpgsql set search_path = pg_catalog, pg_temp as $function$
declare
	is_paused boolean;
begin
	if ` + isOrdinary + ` then
		execute format('select exists (select from %s where subscriber_id = $1 and event_id = $2)', tg_relid::regclass)
			into is_paused using '` + pause.Prefix + `' || new.subscriber_id, '` + pause.EventID + `';
		if is_paused or not exists (select from pg_trigger where tgrelid = tg_relid and tgname = tg_name) then
			raise '` + refusalText + `' using errcode = '` + refusalState + `';
		end if;
	end if;
	return null;
end $function$`

type postgreSQL struct {
	*tables.Tables
}

func (postgreSQL) statements(fill tables.Filler) Statements {
	return Statements{
		insert: fill(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic) values ($1, $2, '')
			on conflict (subscriber_id, event_id) do nothing`),
		remove: fill(`delete from {schema}idempotency_claim where subscriber_id = ` + tables.OpaqueSubscriber + ` and event_id = $2`),
		list: fill(`select subscriber_id, to_json(claimed_at) from {schema}idempotency_claim
			where subscriber_id collate "C" >= $1 and event_id = $2 and subscriber_id collate "C" < $3`),

		// 'O' is the usual state of a trigger, and 'A' also fires it on a logical replica.
		triggers: `select tgname::text, tgenabled in ('O', 'A') from pg_trigger where tgrelid = to_regclass($1)`,
	}
}

func (d postgreSQL) triggersArgs() []any {
	return []any{d.claimTable()}
}

// createTriggers implements [dialect]. CREATE TRIGGER doesn't wait for readers such as pg_dump.
func (d postgreSQL) createTriggers(ctx context.Context, pauses []Pause, lockWait time.Duration) error {
	return d.alter(ctx, lockWait, func(conn tables.Conn) error {
		// Replacing the function would take its owner's privileges.
		var isMissing bool
		err := conn.Scan(ctx, "select to_regprocedure($1) is null", []any{d.Schema + pgFunction}, &isMissing)
		if err != nil {
			return err
		}

		var script []string
		if isMissing {
			script = append(script, "create function "+d.Schema+pgFunction+pgFunctionBody)
		}

		// Every claim has to evaluate every trigger's WHEN clause, so the rest is left to the function.
		for _, p := range pauses {
			script = append(script, fmt.Sprintf(
				"create trigger %s after insert on %s for each row when (new.subscriber_id = %s) execute function %s",
				p.trigger(), d.claimTable(), tables.Literal(p.SubscriberID), d.Schema+pgFunction))
		}

		// The table's owner couldn't restore a dump with another role's function in it.
		if isMissing {
			script = append(script, "do "+tables.Literal(fmt.Sprintf("begin execute %s || "+
				"(select relowner::regrole::text from pg_class where oid = %s::regclass); "+
				"exception when insufficient_privilege then null; end",
				tables.Literal("alter function "+d.Schema+pgFunction+" owner to "), tables.Literal(d.claimTable()))))
		}

		_, err = conn.ExecContext(ctx, strings.Join(script, ";\n"))
		return err
	})
}

// dropTriggers implements [dialect]. It drops the function along with the last trigger.
func (d postgreSQL) dropTriggers(ctx context.Context, names []string, lockWait time.Duration) error {
	if err := d.awaitReaders(ctx, lockWait); err != nil {
		return err
	}

	return d.alter(ctx, lockWait, func(conn tables.Conn) error {
		var script string
		for _, name := range names {
			script += "drop trigger if exists " + name + " on " + d.claimTable() + ";\n"
		}

		script += "do " + tables.Literal("begin drop function "+d.Schema+pgFunction+"; exception "+
			"when dependent_objects_still_exist or insufficient_privilege or undefined_function then null; end")

		_, err := conn.ExecContext(ctx, script)
		return err
	})
}

// awaitReaders returns [ErrBusy] if a transaction that's only reading the claims table is still open
// after timeout. DROP TRIGGER would wait for such a reader, with every claim queued up behind it.
func (d postgreSQL) awaitReaders(ctx context.Context, timeout time.Duration) error {
	const query = `select virtualtransaction from pg_locks
		where relation = to_regclass($1) and database = (select oid from pg_database where datname = current_database())
		group by 1 having every(mode = 'AccessShareLock')`

	before, err := d.ReadStrings(ctx, query, d.claimTable())
	if err != nil || len(before) == 0 {
		return err
	}
	if !wait.Sleep(ctx, timeout) {
		return ErrBusy
	}

	after, err := d.ReadStrings(ctx, query, d.claimTable())
	if slices.ContainsFunc(after, func(tx string) bool { return slices.Contains(before, tx) }) {
		return ErrBusy
	}
	return err
}

func (d postgreSQL) dropByHand(name string) string {
	return "set lock_timeout = '2s'; drop trigger " + name + " on " + d.claimTable() + ";"
}

// alter runs do in a transaction that waits at most lockWait for a lock, whatever timeouts the role
// has. The advisory lock keeps one transaction from dropping the function as another starts to use it.
func (d postgreSQL) alter(ctx context.Context, lockWait time.Duration, do func(conn tables.Conn) error) error {
	return d.Write(ctx, func(conn tables.Conn) error {
		settings := fmt.Sprintf("set local statement_timeout = 0; set local lock_timeout = %d", lockWait.Milliseconds())
		if _, err := conn.ExecContext(ctx, settings); err != nil {
			return err
		}

		_, err := conn.ExecContext(ctx, "select pg_advisory_xact_lock(hashtextextended($1, 0))", d.Schema+pgFunction)
		if err != nil {
			return err
		}
		return do(conn)
	})
}

func (d postgreSQL) claimTable() string {
	return d.Schema + "idempotency_claim"
}
