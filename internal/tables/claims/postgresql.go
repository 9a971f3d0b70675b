package claims

import (
	"context"
	"database/sql"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// postgreSQL is the [dialect] for PostgreSQL. It recognizes a claim's transaction by its start
// time: claimed_at defaults to now(), which is constant within a transaction.
//
// The exported functions in this file are for stores that send the statements through pgx
// themselves.
type postgreSQL struct{}

func (postgreSQL) placeholders() tables.Placeholders {
	return nil
}

// pgMessagesPerInsert is the most messages that one [Statements.Produce] takes in its arrays.
const pgMessagesPerInsert = 100

const (
	// pgHasStandbys is true if the server has synchronous standbys.
	pgHasStandbys = `current_setting('synchronous_standby_names') <> ''`

	// pgKeyList has a row for each key k in the [tables.KeyList] $1. The planner assumes that a
	// JSON array has 100 elements, and would scan thousands of rows for that many keys. The LIMIT
	// removes no rows, but lowers that estimate for a short list.
	pgKeyList = `(select k from json_array_elements($1::text::json) k limit json_array_length($1::text::json)) list`

	// pgMatchesKey matches the rows for a key in pgKeyList.
	pgMatchesKey = `subscriber_id = k ->> 0 and event_id = k ->> 1`

	// pgHasMessages is true if claim c has stored messages.
	pgHasMessages = `exists (select from {schema}idempotency_produced_message where subscriber_id = c.subscriber_id and event_id = c.event_id offset 0)`
)

// statements implements [dialect].
//
// Unless the driver asks for binary results, the format of times and bytes depends on session
// settings that a handler can change. The queries use to_json and encode to get a fixed format.
// OFFSET 0 keeps the planner from turning a subquery into a join, which could scan a whole table.
func (postgreSQL) statements(fill tables.Filler) Statements {
	record := fill(`select to_json(c.claimed_at), c.topic, encode(c.fingerprint, 'base64'), encode(c.ordering_key, 'base64'),
			p.uuid, encode(p.metadata, 'base64'), encode(p.payload, 'base64'), ` + pgHasStandbys + `
		from {schema}idempotency_claim c
		left join {schema}idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
		where c.subscriber_id = ` + tables.OpaqueSubscriber + ` and c.event_id = $2`)

	return Statements{
		// The last column is true until PrepareSession has run, and again after a RESET ALL.
		Claim: fill(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key) values ($1, $2, $3, $4, $5)
			on conflict (subscriber_id, event_id) do nothing
			returning to_json(claimed_at)::text, coalesce(current_setting('idempotency.encoding', true), '') = ''`),

		// This saves the client encoding for Check to restore, and enables keepalives. Doing so in
		// every Claim would account for a tenth of the time that a duplicate takes.
		PrepareSession: `select set_config('idempotency.encoding', current_setting('client_encoding'), false), ` + tables.KeepAlive,

		ClaimOthers: fill(`insert into {schema}idempotency_claim (subscriber_id, topic, event_id, fingerprint, ordering_key)
			select $1, $2, id, nullif(fingerprint, ''), nullif(ordering_key, '')
			from unnest($3::text[], $4::bytea[], $5::bytea[]) other (id, fingerprint, ordering_key)
			on conflict (subscriber_id, event_id) do nothing`),

		records: fill(`select c.event_id, to_json(c.claimed_at), c.topic, encode(c.fingerprint, 'base64'), encode(c.ordering_key, 'base64'),
				` + pgHasMessages + `,
				` + pgHasStandbys + `
			from ` + pgKeyList + `, lateral (
				select * from {schema}idempotency_claim where ` + pgMatchesKey + ` offset 0
			) c`),

		Record: record + " order by p.position",
		peek:   record + " and current_setting('transaction_read_only') = 'off' order by p.position",

		// UNNEST zips the arrays from [Table.ProducedArgs] into rows, which n numbers from 1.
		Produce: fill(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
			from unnest($4::text[], $5::bytea[], $6::bytea[]) with ordinality p (uuid, metadata, payload, n), {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = $7`),
		produceSize: pgMessagesPerInsert,

		// The subquery returns one row for each key. With a row for each message, the planner may
		// compare all of an event's messages with each other.
		deleteProduced: fill(`delete from {schema}idempotency_produced_message p
			using ` + pgKeyList + `, lateral (
				select position from {schema}idempotency_produced_message where ` + pgMatchesKey + ` order by position desc limit 1
			) m where p.subscriber_id = k ->> 0 and p.event_id = k ->> 1 and p.position <= m.position`),

		selfWait: fill(pgSelfWait),
		rowWaits: fill(pgRowWaits),
	}
}

// pgSelfWait is [Statements.selfWait]. The blocked session is most likely the handler's second
// connection if it comes from the same host, began waiting after the transaction's last statement,
// and has no claim of its own in progress, which would show as a RowExclusiveLock on the claim
// table. A pause or a replay waits for handlers on purpose, often from the service's own host.
const pgSelfWait = `select waiting.query, own.query
			from pg_stat_activity own
			join pg_stat_activity waiting on waiting.datid = own.datid and waiting.client_addr is not distinct from own.client_addr
				and waiting.wait_event_type = 'Lock' and waiting.query_start > own.state_change
			where own.xact_start = $1 and own.state = 'idle in transaction' and own.pid = any(pg_blocking_pids(waiting.pid))
				and waiting.query !~ 'idempotency_(pause|replay)'
				and not exists (select from pg_locks l
					where l.pid = waiting.pid and l.relation = to_regclass('{schema}idempotency_claim') and l.mode = 'RowExclusiveLock')
			limit 1`

// pgRowWaits is [Statements.rowWaits]. It recognizes event transactions by the RowExclusiveLock
// that their insert takes on the claim table. Statements about claims or parked events don't count
// as waiting, since it's normal for a duplicate to wait for a claim.
const pgRowWaits = `select count(*), count(*) filter (where waits), coalesce(mode() within group (order by query) filter (where waits), '') from (
				select query, wait_event in ('tuple', 'transactionid') and query !~ 'idempotency_(claim|parked)' as waits
				from pg_stat_activity where datname = current_database() and pid = any(array(
					select pid from pg_locks where relation = to_regclass('{schema}idempotency_claim') and mode = 'RowExclusiveLock'))
			) event`

func (postgreSQL) readLevels(
	ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel,
) (*handlertx.Levels, error) {
	var name string
	if err := db.QueryRowContext(ctx, "select current_setting('transaction_isolation')").Scan(&name); err != nil {
		return nil, err
	}
	return &handlertx.Levels{Syntax: sqltext.PostgreSQL, Default: tables.ParseLevel(name), Named: named}, nil
}

func (postgreSQL) beginWithClaim(
	ctx context.Context, conn tables.Conn, query string, args []any, level sql.IsolationLevel,
) (Claimed, error) {
	if _, err := conn.ExecContext(ctx, Begin(level)); err != nil {
		return Claimed{}, err
	}
	return scanClaim(ctx, conn, query, args)
}

func (postgreSQL) insertClaims(
	ctx context.Context, conn tables.Conn, query string, others []idempotency.Claim, _ string,
) (int64, error) {
	return tables.Affected(conn.ExecContext(ctx, query, OthersArgs(others)...))
}

// Check implements [dialect].
func (postgreSQL) Check(ctx context.Context, conn *sql.Conn, mark string) error {
	_, err := conn.ExecContext(ctx, Check, mark)
	return CheckError(err)
}

// Commit implements [dialect].
func (postgreSQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [dialect]. After an error, PostgreSQL keeps the transaction open and rejects
// further statements itself.
func (postgreSQL) IsGone(context.Context, *sql.Conn) bool {
	return false
}

// Begin returns the statement that begins a handler's transaction on PostgreSQL.
func Begin(level sql.IsolationLevel) string {
	return "begin" + isolationClause(level)
}

// OthersArgs returns the arguments for [Statements.ClaimOthers] on PostgreSQL. There must be at
// least one claim, and all must have the same subscriber ID and topic.
func OthersArgs(others []idempotency.Claim) []any {
	eventIDs := make([]string, len(others))
	fingerprints := make([][]byte, len(others))
	for i, claim := range others {
		eventIDs[i] = claim.EventID
		fingerprints[i] = claim.Fingerprint
	}

	// UNNEST pads a short array with NULLs, so a batch without ordering keys sends none.
	var orderingKeys [][]byte
	if slices.ContainsFunc(others, func(claim idempotency.Claim) bool { return claim.OrderingKey != "" }) {
		orderingKeys = make([][]byte, len(others))
		for i, claim := range others {
			orderingKeys[i] = []byte(tables.StoredKey(claim.OrderingKey))
		}
	}
	return []any{others[0].SubscriberID, others[0].Topic, eventIDs, fingerprints, orderingKeys}
}

// Check is the statement to run before committing on PostgreSQL. It takes [Claimed.Mark], and fails
// with a division by zero if the current transaction isn't the one that inserted the claim, for
// example because the handler ran ROLLBACK AND CHAIN. Pass its error to [CheckError].
//
// It also restores two settings that the handler may have changed. With synchronous_commit set to
// off or local, a crash or failover could lose a commit after its message was acked. With a
// different client_encoding, the server would misread later event IDs.
const Check = `select 1 / (now() = $1)::int,
		` + tables.RestoreSynchronousCommit + `,
		` + restoreClientEncoding

// restoreClientEncoding goes back to the encoding that [Statements.PrepareSession] saved.
const restoreClientEncoding = `case when current_setting('client_encoding') <> nullif(current_setting('idempotency.encoding', true), '') then set_config('client_encoding', current_setting('idempotency.encoding'), false) end`

// CheckError translates the deliberate division by zero in [Check] to [handlertx.ErrEnded], and
// returns other errors unchanged.
func CheckError(err error) error {
	if sqlstate.Of(err) == sqlstate.DivisionByZero {
		return handlertx.ErrEnded
	}
	return err
}
