package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// postgreSQL is the [dialect] for PostgreSQL.
type postgreSQL struct{}

func (postgreSQL) placeholders() tables.Placeholders {
	return tables.Placeholders{
		"now":          "(extract(epoch from statement_timestamp()) * 1000000)::bigint",
		"claimTime":    "now()",
		"by":           "",
		"byID":         "",
		"bytes":        "encode({arg}, 'base64')",
		"raw":          "convert_to({arg}, 'UTF8')",
		"inBytes":      "position(?::bytea in {arg}) > 0",
		"inText":       "position(?::bytea in convert_to({arg}, 'UTF8')) > 0",
		"isBytes":      "{arg} = ?::bytea",
		"orUpdate":     "on conflict (name) do update set",
		"orNothing":    "on conflict do nothing",
		"ignore":       "",
		"ofName":       " returning {arg}",
		"bounded":      "",
		"inIndexOrder": "order by {arg}",
		"forKeyShare":  "for key share",
		"forUpdate":    "for update",
		"skipLocked":   "for update skip locked",

		"pairs": "(select k ->> 0 as asked_line, k ->> 1 as asked_event from json_array_elements(?::text::json) k) " +
			"pairs",
	}
}

func (postgreSQL) gateCondition(queueHash, eventHash string) string {
	return "{schema}idempotency_parked_gate(" + queueHash + ", " + eventHash + ")"
}

// checkTables consults the catalog rather than trying the tables, because the server logs every
// query that fails.
func (postgreSQL) checkTables(ctx context.Context, db *sql.DB, schema string) error {
	const query = "select has_table_privilege(to_regclass($1), 'select') " +
		"and has_table_privilege(to_regclass($2), 'select')"

	var mayRead sql.NullBool // NULL if a table is missing
	err := db.QueryRowContext(ctx, query, schema+"idempotency_parked", schema+"idempotency_parked_name").Scan(&mayRead)
	if err != nil {
		return err
	}

	if !mayRead.Valid {
		return errNoParking
	}
	if !mayRead.Bool {
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrNoAccess)
	}
	return nil
}

// indexScanDialect begins PostgreSQL transactions in which the planner uses index scans whatever
// the statistics say. An outage can fill the table within seconds, which makes those statistics
// useless.
type indexScanDialect struct {
	tables.PostgreSQL

	durability durability
}

// Begin implements [tables.Dialect]. The idle timeout keeps a frozen instance from holding a name's
// lock indefinitely.
func (d indexScanDialect) Begin(ctx context.Context, conn *sql.Conn) error {
	//nolint:gosec // All parts are constants.
	statement := tables.BeginOwn +
		"; set local enable_seqscan = off" +
		"; set local enable_bitmapscan = off" +
		"; set local idle_in_transaction_session_timeout = '25s'"
	if d.durability == mayBeLost {
		statement += "; set local synchronous_commit = off"
	}

	_, err := conn.ExecContext(ctx, statement)
	return err
}

// gatesOnPostgreSQL replaces [Statements.Gates]. Calling the gate function for each event takes the
// server almost as long as the rest of the batch. So if the table is small relative to the batch,
// as it usually is, this query reads the whole table once instead.
const gatesOnPostgreSQL = `select asked_event,
		case when (select pg_relation_size('{schema}idempotency_parked') <= 8 * octet_length($1::text)) then jsonb_exists_any((
			select coalesce(jsonb_object_agg(line, 0) || jsonb_object_agg(event_hash, 0), '{}') from {schema}idempotency_parked where line is not null
		), array[asked_line, asked_event]) else {gateOfPair} end
	from {pairs}`

// countOnPostgreSQL is a prefix for [Statements.insert] that adds the event to the totals of its
// queue and name. It shares the insert's arguments, and $26 is the ID of the head to update.
const countOnPostgreSQL = `with of_line as (
		update {schema}idempotency_parked set line_events = line_events + 1, line_bytes = line_bytes + $6 where id = $26
	), of_name as (
		update {schema}idempotency_parked_name set events = events + 1, bytes = bytes + $6 where name = $1
	) `

// finishOnPostgreSQL deletes finished events, promotes and leases the events behind them, and
// updates the name's totals. It returns each leased event with the position of its request. See
// [nameTx.finishInOneStatement] for the arguments.
//
// The name has to be locked by an earlier statement. If this one took the lock, its snapshot would
// miss the events that were parked while it waited.
//
// Two parts are only there for the planner. The subquery around $1 hides the number of IDs, so that
// the server reuses one plan. The second condition on p.id keeps the join from scanning the whole
// index.
const finishOnPostgreSQL = `with gone as (
		delete from {schema}idempotency_parked g
		where id = any((select $1::text::bigint[])::bigint[]) and event_hash || id = any($2::text::text[]) and state <> 'behind'
		returning array_position($2::text::text[], event_hash || id) as asked, line_events, line_bytes, bytes,
			(select id from {schema}idempotency_parked where g.line_events <> 1 and line = g.line and place > g.place order by place limit 1) as next_id
	), promoted as (
		update {schema}idempotency_parked p set line_events = g.line_events - 1, line_bytes = g.line_bytes - g.bytes, state = 'retrying',
			due_at = {now}, joined = $5, held_until = (lease > 0)::int * ({now} + lease), leases = leases + (lease > 0)::int
		from (select *, ($3::text::bigint[])[asked] as lease from gone) g
		where p.id = next_id and p.id = any(array(select next_id from gone))
		returning p.*, asked, lease
	), totals as (
		update {schema}idempotency_parked_name n set (events, bytes) = (select n.events - count(*), n.bytes - coalesce(sum(bytes), 0) from gone)
		where name = $4
	) ` + selectLeased + ", asked from promoted where lease > 0"
