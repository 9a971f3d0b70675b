package claims

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type postgreSQL struct{}

func (postgreSQL) marks() tables.Marks { return nil }

// statements implements [dialect]. The server returns times and bytes in formats that depend on the session, unless the driver asks
// for binary ones. So to_json and encode turn them into texts that do not.
//
// OFFSET 0 keeps the planner from turning a subquery into a join, which may read a whole table.
func (postgreSQL) statements(in tables.Filler) Statements {
	record := in(`select to_json(c.claimed_at), c.topic, encode(c.fingerprint, 'base64'),
			p.uuid, encode(p.metadata, 'base64'), encode(p.payload, 'base64'), current_setting('synchronous_standby_names') <> ''
		from {schema}idempotency_claim c
		left join {schema}idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
		where c.subscriber_id = $1 and c.event_id = $2`)
	return Statements{
		// claimed_at defaults to now(), which is fixed for a transaction, so [Check] can compare the two.
		// The last column becomes true again after RESET ALL.
		Claim: in(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint) values ($1, $2, $3, $4)
			on conflict (subscriber_id, event_id) do nothing
			returning to_json(claimed_at)::text, coalesce(current_setting('idempotency.encoding', true), '') = ''`),

		// PrepareSession notes the encoding, which [Check] restores, and sets the keepalives. As a part of the statement Claim,
		// they would take a tenth of a duplicate's time.
		PrepareSession: `select set_config('idempotency.encoding', current_setting('client_encoding'), false), ` + tables.KeepAlive,

		ClaimOthers: in(`insert into {schema}idempotency_claim (subscriber_id, topic, event_id, fingerprint)
			select $1, $2, id, nullif(fingerprint, '') from unnest($3::text[], $4::bytea[]) other (id, fingerprint)
			on conflict (subscriber_id, event_id) do nothing`),
		records: in(`select c.event_id, to_json(c.claimed_at), c.topic, encode(c.fingerprint, 'base64'),
				exists (select from {schema}idempotency_produced_message where subscriber_id = c.subscriber_id and event_id = c.event_id offset 0),
				current_setting('synchronous_standby_names') <> ''
			from (select k from json_array_elements($1::text::json) k limit json_array_length($1::text::json)) list, lateral (
				select * from {schema}idempotency_claim where subscriber_id = k ->> 0 and event_id = k ->> 1 offset 0
			) c`),

		Record: record + " order by p.position",
		peek:   record + " and current_setting('transaction_read_only') = 'off' order by p.position",

		Produce: in(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
			from unnest($4::text[], $5::bytea[], $6::bytea[]) with ordinality p (uuid, metadata, payload, n), {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = $7`),
		produceSize: 100,

		// The planner expects 100 keys, for which it would scan thousands of rows. The limit gives it the true number.
		deleteProduced: in(`delete from {schema}idempotency_produced_message p
			using (select k from json_array_elements($1::text::json) k limit json_array_length($1::text::json)) list, lateral (
				select position from {schema}idempotency_produced_message where subscriber_id = k ->> 0 and event_id = k ->> 1 offset 0
			) m where p.subscriber_id = k ->> 0 and p.event_id = k ->> 1 and p.position = m.position`),

		// The other session began to wait after the transaction's last statement, comes from the same host and makes no claim. So it
		// most likely is a second connection of the handler.
		selfWait: in(`select waiting.query, own.query
			from pg_stat_activity own
			join pg_stat_activity waiting on waiting.datid = own.datid and waiting.client_addr is not distinct from own.client_addr
				and waiting.wait_event_type = 'Lock' and waiting.query_start > own.state_change
			where own.xact_start = $1 and own.state = 'idle in transaction' and own.pid = any(pg_blocking_pids(waiting.pid))
				and not exists (select from pg_locks l
					where l.pid = waiting.pid and l.relation = to_regclass('{schema}idempotency_claim') and l.mode = 'RowExclusiveLock')
			limit 1`),

		// A duplicate that waits for a claim does not count.
		rowWaits: in(`select count(*), count(*) filter (where waits), coalesce(mode() within group (order by query) filter (where waits), '') from (
				select query, wait_event in ('tuple', 'transactionid') and query !~ 'idempotency_(claim|parked)' as waits
				from pg_stat_activity where datname = current_database() and pid = any(array(
					select pid from pg_locks where relation = to_regclass('{schema}idempotency_claim') and mode = 'RowExclusiveLock'))
			) event`),
	}
}

// Begin returns the statement that begins a handler's transaction on PostgreSQL.
func Begin(level sql.IsolationLevel) string { return "begin" + isolation(level) }

func (postgreSQL) beginWithClaim(ctx context.Context, conn tables.Conn, text string, args []any, level sql.IsolationLevel) (Claimed, error) {
	if _, err := conn.ExecContext(ctx, Begin(level)); err != nil {
		return Claimed{}, err
	}
	return scanClaim(ctx, conn, text, args)
}

func (postgreSQL) insertOthers(ctx context.Context, conn tables.Conn, text string, others []idempotency.Claim, _ string) (int64, error) {
	return tables.Affected(conn.ExecContext(ctx, text, OthersArgs(others)...))
}

// OthersArgs returns the arguments of [Statements.ClaimOthers] on PostgreSQL.
func OthersArgs(others []idempotency.Claim) []any {
	ids, fingerprints := make([]string, len(others)), make([][]byte, len(others))
	for i, c := range others {
		ids[i], fingerprints[i] = c.EventID, c.Fingerprint
	}
	return []any{others[0].SubscriberID, others[0].Topic, ids, fingerprints}
}

// Check takes the mark that Claim returned. It fails unless the current transaction is the one that holds the claim: a
// handler may have executed ROLLBACK AND CHAIN. It also undoes two settings of handlers. With "synchronous_commit = off" or
// "= local", a crash or a failover could lose a commit whose message is acked. With another client_encoding, the server would
// misread later event IDs.
const Check = `select 1 / (now() = $1)::int,
		case when current_setting('synchronous_commit') in ('off', 'local') then set_config('synchronous_commit', 'on', true) end,
		case when current_setting('client_encoding') <> nullif(current_setting('idempotency.encoding', true), '') then set_config('client_encoding', current_setting('idempotency.encoding'), false) end`

// Check implements [dialect].
func (postgreSQL) Check(ctx context.Context, conn *sql.Conn, mark string) error {
	_, err := conn.ExecContext(ctx, Check, mark)
	return CheckError(err)
}

// CheckError returns [handlertx.ErrEnded] if that is what an error of [Check] means.
func CheckError(err error) error {
	if sqlstate.Of(err) == sqlstate.DivisionByZero {
		return handlertx.ErrEnded
	}
	return err
}

// Commit implements [dialect].
func (postgreSQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [dialect]. The server itself refuses further statements.
func (postgreSQL) IsGone(context.Context, *sql.Conn) bool { return false }

func (postgreSQL) levels(ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel) (*handlertx.Levels, error) {
	var name string
	err := db.QueryRowContext(ctx, "select current_setting('transaction_isolation')").Scan(&name)
	return &handlertx.Levels{Syntax: sqltext.PostgreSQL, Default: tables.ParseLevel(name), Named: named}, err
}
