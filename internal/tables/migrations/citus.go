package migrations

import (
	"context"
	"database/sql"
	"log/slog"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// CheckCitus logs one line if Citus would commit an insert into a table of PostgreSQL apart from the writes to a worker. The name of
// the table includes its quoted schema. Handlers may use only plain tables, so no result stops the start.
//
// One write to a table that Citus manages gives the whole transaction two phases. The transaction of an event begins with its claim,
// so the other tables of a store need no check.
func CheckCitus(ctx context.Context, db *sql.DB, log *slog.Logger, table string) {
	c, err := inspectCitus(ctx, db, table)
	switch {
	case err != nil:
		log.ErrorContext(ctx, "idempotency: cannot confirm that Citus commits this table with your rows; see docs/guides/citus.md", "table", table, "err", err)
	case !c.isInstalled, c.hasTrigger && c.mayDelete:
	case c.hasTrigger:
		log.ErrorContext(ctx, logs.Mistake(logs.CitusTrigger, "idempotency: the trigger for Citus fails each insert of this role; grant DELETE as in docs/guides/citus.md"), "table", table)
	case c.isUsed:
		log.ErrorContext(ctx, logs.Mistake(logs.CitusTable, "idempotency: Citus commits this table apart from your rows, so a crash can repeat an event or lose a message; "+
			"execute the statements of docs/guides/citus.md"), "table", table)
	default:
		log.WarnContext(ctx, "idempotency: Citus is installed; execute the statements of docs/guides/citus.md before you distribute a table", "table", table)
	}
}

type citusState struct {
	isInstalled, isUsed   bool
	hasTrigger, mayDelete bool
}

func inspectCitus(ctx context.Context, db *sql.DB, table string) (c citusState, err error) {
	// An error of this query says nothing about Citus, and the rest of the start reports a broken connection.
	_ = db.QueryRowContext(ctx, "select to_regclass('pg_dist_partition') is not null").Scan(&c.isInstalled)
	if !c.isInstalled {
		return c, nil
	}
	var hasNodes bool
	err = db.QueryRowContext(ctx, citusQuery, table).Scan(&c.isUsed, &hasNodes, &c.hasTrigger, &c.mayDelete)
	if err == nil && !c.isUsed && hasNodes {
		// A service may distribute its first table right after this check.
		err = db.QueryRowContext(ctx, "select exists (select from pg_dist_node where groupid <> 0)").Scan(&c.isUsed)
	}
	return c, err
}

// citusQuery looks for a trigger of any name that fires at each insert and deletes from a table that Citus manages. It reads the
// function's text, because PostgreSQL does not record which tables a function uses. In tgtype, the bit 4 stands for INSERT.
const citusQuery = `select exists (select from pg_dist_partition), to_regclass('pg_dist_node') is not null, count(*) > 0,
		coalesce(bool_and(has_table_privilege(
			case when f.prosecdef then pg_get_userbyid(f.proowner) else current_user end, managed.logicalrelid, 'delete')), false)
	from (
		select prosecdef, proowner, regexp_replace(prosrc, '--.*?(\n|$)', ' ', 'g') as body
		from pg_trigger join pg_proc on pg_proc.oid = tgfoid
		where tgrelid = to_regclass($1) and tgtype & 4 <> 0 and tgqual is null
			and tgenabled::text in ('A', case current_setting('session_replication_role') when 'replica' then 'R' else 'O' end)
		offset 0 -- keeps the planner from reading other functions
	) f, regexp_matches(f.body, 'delete\s+from\s+((?:"[^"]+"|[\w.$])+)', 'gi') target, pg_dist_partition managed
	where managed.logicalrelid = to_regclass(target[1])`
