package tables

import (
	"context"
	"database/sql"
)

// PostgreSQL is the dialect of PostgreSQL 13 and newer.
type PostgreSQL struct{}

// statements implements [Dialect]. The server returns times and bytes in formats that depend on the session, unless the driver asks
// for binary ones. So to_json and encode turn them into texts that do not.
//
// OFFSET 0 keeps the planner from turning a subquery into a join, which may read a whole table.
func (PostgreSQL) statements(in func(text string) string) Statements {
	record := in(`select to_json(c.claimed_at), c.topic, encode(c.fingerprint, 'base64'),
			p.uuid, encode(p.metadata, 'base64'), encode(p.payload, 'base64'), current_setting('synchronous_standby_names') <> ''
		from {schema}idempotency_claim c
		left join {schema}idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
		where c.subscriber_id = $1 and c.event_id = $2`)
	return Statements{
		// The mark is the time when the transaction began, as every [Check] sees it.
		// The last column becomes true again after RESET ALL.
		Claim: in(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint) values ($1, $2, $3, $4)
			on conflict (subscriber_id, event_id) do nothing
			returning extract(epoch from claimed_at)::numeric::text, to_json(claimed_at), coalesce(current_setting('idempotency.encoding', true), '') = ''`),

		// PrepareSession notes the encoding, which [Check] restores, and sets the keepalives. As a part of the statement Claim,
		// they would take a tenth of a duplicate's time.
		PrepareSession: `select set_config('idempotency.encoding', current_setting('client_encoding'), false), ` + KeepAlive,

		Record: record + " order by p.position",
		peek:   record + " and current_setting('transaction_read_only') = 'off' order by p.position",

		Produce: in(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
			from unnest($4::text[], $5::bytea[], $6::bytea[]) with ordinality p (uuid, metadata, payload, n), {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and extract(epoch from claimed_at)::numeric::text = $7`),
		produceSize: 100,

		// The planner expects 100 keys, for which it would scan thousands of rows. The limit gives it the true number.
		deleteProduced: in(`delete from {schema}idempotency_produced_message p
			using (select k from json_array_elements($1::text::json) k limit json_array_length($1::text::json)) list, lateral (
				select position from {schema}idempotency_produced_message where subscriber_id = k ->> 0 and event_id = k ->> 1 offset 0
			) m where p.subscriber_id = k ->> 0 and p.event_id = k ->> 1 and p.position = m.position`),

		forgetProduced: in(`delete from {schema}idempotency_produced_message where subscriber_id = $1 and event_id = $2`),
		forgetClaim:    in(`delete from {schema}idempotency_claim where subscriber_id = $1 and event_id = $2`),

		// The subqueries look each claim up by its key. A join may read the whole table, depending on statistics.
		unpublished: in(`select subscriber_id, event_id, topic, to_json(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= now() - make_interval(secs => $2) order by claimed_at limit $3`),

		// The recursion jumps from one subscriber to the next in the index. Counting millions of claims takes seconds. From 1,000
		// on, the planner's statistics are good enough.
		stats: in(`with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			), unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)
			select s.id,
				(select case when count(*) < 1000 then count(*) else greatest(count(*), (
					select (t.reltuples * v.frequency)::bigint
					from pg_class t
					join pg_namespace n on n.oid = t.relnamespace
					join pg_stats a on a.schemaname = n.nspname and a.tablename = t.relname and a.attname = 'subscriber_id',
					unnest(a.most_common_vals::text::text[], a.most_common_freqs) v (id, frequency)
					where t.oid = to_regclass('{schema}idempotency_claim') and v.id = s.id
				)) end from (select from {schema}idempotency_claim c where c.subscriber_id = s.id order by c.claimed_at limit 1000) few),
				(select to_json(min(c.claimed_at)) from {schema}idempotency_claim c where c.subscriber_id = s.id),
				(select to_json(max(c.claimed_at)) from {schema}idempotency_claim c where c.subscriber_id = s.id),
				coalesce(u.events, 0), to_json(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id where s.id is not null order by s.id`),

		oldest: in(`select to_json(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < now() - make_interval(secs => $2) and claimed_at > $3 order by claimed_at limit 1000
			) batch`),
		purge: in(`delete from {schema}idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3
			and not exists (select 1 from {schema}idempotency_produced_message p
				where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id offset 0)`),

		subscribersOf: in(`with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)
			select s.id from subscriber s where exists (select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1 offset 0)`),

		// The query counts a part only if it may have fewer than 60 claims. In that case, its 30th and 30th last claims are not
		// in order.
		parts: in(`with part as materialized (
				select part.first, part.last,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last
						order by c.claimed_at limit 1 offset 29) as early,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last
						order by c.claimed_at desc limit 1 offset 29) as late
				from (select (bounds ->> 0)::timestamptz as first, (bounds ->> 1)::timestamptz as last from json_array_elements($2::text::json) bounds) part
			)
			select case when early < late then 60 else (select count(*) from (
				select 1 from {schema}idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last limit 60
			) few) end, to_json(early), to_json(late)
			from part order by first`),

		beginCall: []string{in(`insert into {schema}idempotency_call as c (name, key, request, holder, held_until) values ($1, $2, $3, $4, now() + make_interval(secs => $5))
			on conflict (name, key) do update set holder = excluded.holder, held_until = excluded.held_until, attempts = c.attempts + 1
			where c.answer is null and c.request = excluded.request and c.begun_at > now() - make_interval(secs => $6)
				and (c.held_until <= now() or c.holder = excluded.holder)`)},
		answerCall: in(`insert into {schema}idempotency_call as c (name, key, request, holder, held_until, answer) values ($1, $2, $3, $4, now(), $5)
			on conflict (name, key) do update set answer = coalesce(c.answer, excluded.answer) returning answer`),
		callNotExecuted: in(`delete from {schema}idempotency_call where name = $1 and key = $2 and holder = $3 and attempts = 1 and answer is null`),
		readCall: in(`select name, key, request, answer, to_json(begun_at), attempts, answer is null and held_until > now()
			from {schema}idempotency_call where name = $1 and key = $2`),
		// No index leads to the newest answer of a name. Among those with the nearest keys, the newest is recent, whether keys are
		// random or count up.
		exampleAnswer: in(`select answer from (
				(select answer, begun_at from {schema}idempotency_call where name = $1 and key < $2 and answer is not null order by key desc limit 100)
				union all
				(select answer, begun_at from {schema}idempotency_call where name = $1 and key > $2 and answer is not null order by key limit 100)
			) near order by begun_at desc limit 1`),
		openCalls: in(`select name, key, request, answer, to_json(begun_at), attempts, answer is null and held_until > now()
			from {schema}idempotency_call where answer is null and $1 in ('', name) and begun_at <= now() - make_interval(secs => $2) order by begun_at limit $3`),
		answerCallByHand: in(`update {schema}idempotency_call set answer = $1 where name = $2 and key = $3`),
		forgetCall:       in(`delete from {schema}idempotency_call where name = $1 and key = $2 and answer is null and held_until <= now()`),

		saveFailure: in(`insert into {schema}idempotency_failure as f (subscriber_id, event_id, topic, outcome, error) values ($1, $2, $3, $4, $5)
			on conflict (subscriber_id, event_id) do update
			set topic = excluded.topic, outcome = excluded.outcome, error = excluded.error, failed_at = now(), times = f.times + 1`),
		// The failures are sorted first, so that only the newest need a look at their claims.
		failed: in(`select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, to_json(f.failed_at), f.times
			from (select * from {schema}idempotency_failure where $1 in ('', event_id) order by failed_at desc offset 0) f
			where f.outcome = 'conflict' or not exists (
				select 1 from {schema}idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id offset 0
			) order by f.failed_at desc limit $2`),
		forgetFailure: in(`delete from {schema}idempotency_failure where subscriber_id = $1 and event_id = $2`),
		purgeFailures: in(`delete from {schema}idempotency_failure where subscriber_id = $1 and failed_at < now() - make_interval(secs => $2)`),

		// The other session began to wait after the transaction's last statement, comes from the same host and makes no claim. So it
		// most likely is a second connection of the handler.
		selfWait: in(`select waiting.query, own.query
			from pg_stat_activity own
			join pg_stat_activity waiting on waiting.datid = own.datid and waiting.client_addr is not distinct from own.client_addr
				and waiting.wait_event_type = 'Lock' and waiting.query_start > own.state_change
			where extract(epoch from own.xact_start)::numeric::text = $1 and own.state = 'idle in transaction' and own.pid = any(pg_blocking_pids(waiting.pid))
				and not exists (select from pg_locks l
					where l.pid = waiting.pid and l.relation = to_regclass('{schema}idempotency_claim') and l.mode = 'RowExclusiveLock')
			limit 1`),

		// A duplicate that waits for a claim does not count.
		rowWaits: in(`select count(*), count(*) filter (where waits), coalesce(mode() within group (order by query) filter (where waits), '') from (
				select query, wait_event in ('tuple', 'transactionid') and query not like '%idempotency_claim%' as waits
				from pg_stat_activity where datname = current_database() and pid = any(array(
					select pid from pg_locks where relation = to_regclass('{schema}idempotency_claim') and mode = 'RowExclusiveLock'))
			) event`),
	}
}

func (PostgreSQL) prepare(_ context.Context, _ *sql.Conn, text string, args []any) (string, []any, error) {
	return text, portable(args), nil
}
