package queries

import "github.com/watermill-idempotency/idempotency/internal/tables"

const (
	// pgSubscribers lists the subscriber IDs, followed by a NULL. It skips through the index from
	// one subscriber to the next, instead of reading every claim.
	pgSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// pgFromSubscriberClaims selects the claims of subscriber s.
	pgFromSubscriberClaims = `from {schema}idempotency_claim c where c.subscriber_id = s.id`

	// pgFromMessageClaim selects the claim of stored message p. It's used in subqueries because,
	// depending on the statistics, a join could scan the whole table.
	pgFromMessageClaim = `from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id`

	// pgUnpublishedTotals has each subscriber's number of events with stored messages, and the time
	// of the oldest.
	pgUnpublishedTotals = `unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at ` + pgFromMessageClaim + `)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)`

	// pgEstimatedClaims estimates the number of claims of subscriber s from the planner's
	// statistics. It multiplies the table's row count (pg_class) by the subscriber's share of the
	// rows (pg_stats), and returns no row unless the subscriber is among the most common ones.
	//
	// pg_namespace is joined because pg_stats identifies tables by name. most_common_vals has the
	// type anyarray, which has to be cast through text before it can be unnested.
	pgEstimatedClaims = `select (t.reltuples * v.frequency)::bigint
					from pg_class t
					join pg_namespace n on n.oid = t.relnamespace
					join pg_stats a on a.schemaname = n.nspname and a.tablename = t.relname and a.attname = 'subscriber_id',
					unnest(a.most_common_vals::text::text[], a.most_common_freqs) v (id, frequency)
					where t.oid = to_regclass('{schema}idempotency_claim') and v.id = s.id`

	// pgEstimateThreshold is the number of claims at which pgClaimCount stops counting, since
	// counting millions takes seconds.
	pgEstimateThreshold = `1000`

	// pgClaimCount is the number of claims of subscriber s: exact below pgEstimateThreshold, and
	// estimated from there up.
	pgClaimCount = `(select case when count(*) < ` + pgEstimateThreshold + ` then count(*) else greatest(count(*), (
					` + pgEstimatedClaims + `
				)) end from (select ` + pgFromSubscriberClaims + ` order by c.claimed_at limit ` + pgEstimateThreshold + `) few)`

	// pgPartList has a row for each part of a period. $2 is the result of [partsAsJSON].
	pgPartList = `(select (bounds ->> 0)::timestamptz as first, (bounds ->> 1)::timestamptz as last from json_array_elements($2::text::json) bounds) part`

	// pgFromPartClaims selects the claims of subscriber $1 in one row of pgPartList.
	pgFromPartClaims = `from {schema}idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last`
)

// postgreSQLStatements returns the SQL for PostgreSQL. OFFSET 0 keeps the planner from turning a
// subquery into a join, which could scan a whole table. Times go through to_json so that their
// format doesn't depend on the session's settings.
func postgreSQLStatements(fill tables.Filler) Statements {
	const (
		fromBatch   = `from {schema}idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3`
		hasMessages = `exists (select 1 from {schema}idempotency_produced_message p
				where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id offset 0)`
	)

	return Statements{
		forgetProduced: fill(`delete from {schema}idempotency_produced_message where subscriber_id = $1 and event_id = $2`),

		forgetClaim: fill(`delete from {schema}idempotency_claim
			where subscriber_id = ` + tables.OpaqueSubscriber + ` and event_id = $2`),

		// The addition keeps the planner off the index by time, in which a whole batch has one time.
		forgetUnchanged: fill(`delete from {schema}idempotency_claim
			where subscriber_id = ` + tables.OpaqueSubscriber + ` and event_id = $2 and claimed_at + interval '0' = $3`),

		unpublished: fill(`select subscriber_id, event_id, topic, to_json(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic ` + pgFromMessageClaim + `) as topic,
					(select c.claimed_at ` + pgFromMessageClaim + `) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= now() - make_interval(secs => $2) order by claimed_at limit $3`),

		stats: fill(pgSubscribers + `, ` + pgUnpublishedTotals + `
			select s.id,
				` + pgClaimCount + `,
				(select to_json(min(c.claimed_at)) ` + pgFromSubscriberClaims + `),
				(select to_json(max(c.claimed_at)) ` + pgFromSubscriberClaims + `),
				coalesce(u.events, 0), to_json(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id where s.id is not null order by s.id`),

		// The subquery finds the oldest remaining claims, so its maximum is where the batch ends.
		oldest: fill(`select to_json(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < now() - make_interval(secs => $2) and claimed_at > $3 order by claimed_at limit {batchSize}
			) batch`),

		purge:       fill(`delete ` + fromBatch + ` and not ` + hasMessages),
		forgetBatch: fill(`delete ` + fromBatch + ` and topic not like $4 and not ` + hasMessages),

		countBatch: fill(`select count(*), count(case when ` + hasMessages + ` then 1 end) ` + fromBatch + ` and topic not like $4`),

		subscribersOf: fill(pgSubscribers + `
			select s.id from subscriber s where exists (select 1 ` + pgFromSubscriberClaims + ` and c.event_id = $1 offset 0)`),

		// Each part is counted only up to 60 (sampleSize). If its 30th claim from the start is
		// older than its 30th from the end, it has at least that many, so the query skips the
		// count.
		parts: fill(`with part as materialized (
				select part.first, part.last,
					(select c.claimed_at ` + pgFromPartClaims + `
						order by c.claimed_at limit 1 offset {halfSampleOffset}) as early,
					(select c.claimed_at ` + pgFromPartClaims + `
						order by c.claimed_at desc limit 1 offset {halfSampleOffset}) as late
				from ` + pgPartList + `
			)
			select case when early < late then {sampleSize} else (select count(*) from (
				select 1 ` + pgFromPartClaims + ` limit {sampleSize}
			) few) end, to_json(early), to_json(late)
			from part order by first`),

		countUpTo: fill(`select count(*) from (select 1 ` + fromBatch + ` order by claimed_at limit $4) few`),

		detachCalls: fill(`update {schema}idempotency_call ` + withoutEvent + ` where ctid = any(array(
				select ctid from {schema}idempotency_call where subscriber_id = $1 and begun_at < now() - make_interval(secs => $2) and answer is not null
				order by begun_at limit {batchSize} for update skip locked
			))`),

		countCalls: fill(`select count(*) from (select 1 from {schema}idempotency_call limit {maxCountedCalls}) few`),

		callEstimate: fill(`select reltuples::bigint from pg_class where oid = to_regclass('{schema}idempotency_call')`),

		replays: fill(`select subscriber_id, position, to_json(changed_at) ` + fromReplays),

		hasReplayTables: fill(`select count(to_regclass('{schema}idempotency_replay'))`),

		expiredReplays: fill(`select id::text from {schema}idempotency_replay
			where subscriber_id = $1 and ended_at < now() - make_interval(secs => $2)`),

		purgeReplayCopies: fill(pgPurgeReplayRows("idempotency_replay_copy", "id", `coalesce($2::text::bigint, -1)`)),
		purgeReplayEvents: fill(pgPurgeReplayRows("idempotency_replay_event", "event_id", `coalesce($2::text, '')`)),
		deleteReplay:      fill(`delete from {schema}idempotency_replay where id = $1`),

		name: `select current_database()::text`,

		lastProcessed: fill(`select to_json(claimed_at) from {schema}idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1`),
	}
}

// pgPurgeReplayRows returns a statement that deletes the next batch from a table whose primary key is
// replay_id and key.
func pgPurgeReplayRows(table, key, previous string) string {
	fromRest := `from {schema}` + table + ` where replay_id = $1 and ` + key + ` > ` + previous

	return `with batch (last) as (select max(` + key + `) from (select ` + key + ` ` + fromRest + ` order by 1 limit {batchSize}) few),
			deleted as (delete ` + fromRest + ` and ` + key + ` <= (select last from batch))
			select last::text from batch`
}
