package queries

import "github.com/watermill-idempotency/idempotency/internal/tables"

const (
	// sqliteSubscribers lists the subscriber IDs, followed by a NULL. It skips through the index
	// from one subscriber to the next, instead of reading every claim.
	sqliteSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from main.idempotency_claim
				union all
				select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// sqliteFromSubscriberClaims selects the claims of subscriber s.
	sqliteFromSubscriberClaims = `from main.idempotency_claim c where c.subscriber_id = s.id`

	// sqliteFromMessageClaim selects the claim of stored message p.
	sqliteFromMessageClaim = `from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id`

	// sqliteUnpublishedTotals has each subscriber's number of events with stored messages, and the
	// time of the oldest.
	sqliteUnpublishedTotals = `unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at ` + sqliteFromMessageClaim + `)) as oldest
				from main.idempotency_produced_message p group by p.subscriber_id
			)`

	// sqliteCutoff is the time $2 seconds ago, in the format of claimed_at.
	sqliteCutoff = `strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds')`

	// sqlitePartList has a row for each part of a period. $2 is the result of [partsAsJSON].
	sqlitePartList = `(select json_extract(value, '$[0]') as first, json_extract(value, '$[1]') as last from json_each($2)) part`

	// sqliteFromPartClaims selects the claims of subscriber $1 in one row of sqlitePartList.
	sqliteFromPartClaims = `from main.idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last`
)

// sqliteStatements returns the SQL for SQLite, where the tables are always in the main schema.
func sqliteStatements(fill tables.Filler) Statements {
	const (
		fromBatch   = `from main.idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3`
		hasMessages = `exists (select 1 from main.idempotency_produced_message p
				where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id)`
	)

	return Statements{
		forgetProduced: `delete from main.idempotency_produced_message where subscriber_id = $1 and event_id = $2`,

		forgetClaim: `delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2`,

		forgetUnchanged: `delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2 and claimed_at = $3`,

		unpublished: `select subscriber_id, event_id, topic, claimed_at, messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic ` + sqliteFromMessageClaim + `) as topic,
					(select c.claimed_at ` + sqliteFromMessageClaim + `) as claimed_at
				from main.idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= ` + sqliteCutoff + ` order by claimed_at limit $3`,

		stats: fill(sqliteSubscribers + `, ` + sqliteUnpublishedTotals + `
			select s.id,
				(select count(*) from (select 1 ` + sqliteFromSubscriberClaims + ` limit {sqliteMaxCounted}) few),
				(select min(c.claimed_at) ` + sqliteFromSubscriberClaims + `),
				(select max(c.claimed_at) ` + sqliteFromSubscriberClaims + `),
				coalesce(u.events, 0), u.oldest
			from subscriber s left join unpublished u on u.subscriber_id = s.id where s.id is not null order by s.id`),

		// The subquery finds the oldest remaining claims, so its maximum is where the batch ends.
		oldest: fill(`select max(claimed_at) from (
				select claimed_at from main.idempotency_claim
				where subscriber_id = $1 and claimed_at < ` + sqliteCutoff + ` and claimed_at > $3
				order by claimed_at limit {batchSize}
			) batch`),

		purge:       `delete ` + fromBatch + ` and not ` + hasMessages,
		forgetBatch: `delete ` + fromBatch + ` and topic not like $4 and not ` + hasMessages,

		countBatch: `select count(*), count(case when ` + hasMessages + ` then 1 end) ` + fromBatch + ` and topic not like $4`,

		subscribersOf: sqliteSubscribers + `
			select s.id from subscriber s where exists (select 1 ` + sqliteFromSubscriberClaims + ` and c.event_id = $1)`,

		// Each part is counted only up to 60 (sampleSize). If its 30th claim from the start is
		// older than its 30th from the end, it has at least that many, so the query skips the
		// count.
		parts: fill(`with part as materialized (
				select part.first, part.last,
					(select c.claimed_at ` + sqliteFromPartClaims + `
						order by c.claimed_at limit 1 offset {halfSampleOffset}) as early,
					(select c.claimed_at ` + sqliteFromPartClaims + `
						order by c.claimed_at desc limit 1 offset {halfSampleOffset}) as late
				from ` + sqlitePartList + `
			)
			select case when early < late then {sampleSize} else (select count(*) from (
				select 1 ` + sqliteFromPartClaims + ` limit {sampleSize}
			) few) end, early, late
			from part order by first`),

		countUpTo: `select count(*) from (select 1 ` + fromBatch + ` limit $4) few`,

		detachCalls: fill(`update main.idempotency_call ` + withoutEvent + ` where rowid in (
				select rowid from main.idempotency_call where subscriber_id = $1 and begun_at < ` + sqliteCutoff + ` and answer is not null
				order by begun_at limit {batchSize}
			)`),

		countCalls: fill(`select count(*) from (select 1 from {schema}idempotency_call limit {maxCountedCalls}) few`),

		// SQLite has no row count. This splits the range of row IDs into 1,000 parts, and checks
		// one ID in each. Its place in the part varies, since several call names may take turns.
		callEstimate: `with recursive probe (i) as (select 0 union all select i + 1 from probe where i < 999),
				bounds (low, high) as (select (select min(rowid) from main.idempotency_call), (select max(rowid) from main.idempotency_call)),
				ids (low, span) as materialized (select low, high - low + 1 from bounds)
			select sum(span * exists (
				select 1 from main.idempotency_call where rowid = low + (i * span + i * i * 2654435761 % span) / 1000
			)) / 1000 from ids, probe`,

		replays: fill(`select subscriber_id, position, changed_at ` + fromReplays),

		name: `select file from pragma_database_list where name = 'main'`,

		lastProcessed: `select claimed_at from main.idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1`,
	}
}
