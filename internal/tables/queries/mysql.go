package queries

import "github.com/watermill-idempotency/idempotency/internal/tables"

func mySQLStatements(in tables.Filler) Statements {
	const inPart = `from {schema}idempotency_claim force index (idempotency_claim_age)
		where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3))`
	const inBatch = `from {schema}idempotency_claim c force index (idempotency_claim_age)
				where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6))`
	return Statements{
		forgetProduced: in(`delete {schema}idempotency_produced_message
			from {schema}idempotency_produced_message force index (primary) where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),
		forgetClaim: in(`delete from {schema}idempotency_claim where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),

		unpublished: in(`select subscriber_id, event_id, topic, concat(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= utc_timestamp(6) - interval $2 second order by claimed_at limit $3`),

		// GROUP BY jumps from one subscriber to the next in the index. For ORDER BY in a subquery, MySQL would sort all claims.
		stats: in(`with subscriber (id, oldest, newest) as (
				select subscriber_id, min(claimed_at), max(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age) group by subscriber_id
			), unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)
			select s.id,
				if((select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id limit 1 offset 9999) is null,
					(select count(*) from {schema}idempotency_claim c where c.subscriber_id = s.id), 10000),
				concat(s.oldest), concat(s.newest), coalesce(u.events, 0), concat(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id order by s.id`),
		statsLimit: 10_000,

		oldest: in(`select concat(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < utc_timestamp(6) - interval $2 second and claimed_at > cast($3 as datetime(6))
				order by claimed_at limit 1000
			) batch`),
		purge:       in(deleteFrom(inBatch)),
		forgetBatch: in(deleteFrom(inBatch + ` and topic not like $4`)),
		countBatch: in(`select count(*), count((
				select 1 from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = c.event_id limit 1
			)) ` + inBatch + ` and topic not like $4`),

		subscribersOf: in(`with subscriber (id) as (select distinct subscriber_id from {schema}idempotency_claim)
			select s.id from subscriber s where exists (select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1)`),

		// This text counts one part, and [tables.Bind] repeats it. The server uses an index for a range only if its bounds are constants.
		parts: in(`select $2 as first,
			(select count(*) from (select 1 ` + inPart + ` limit 60) few) as claims,
			(select claimed_at ` + inPart + ` order by claimed_at limit 1 offset 29) as early,
			(select claimed_at ` + inPart + ` order by claimed_at desc limit 1 offset 29) as late`),
		lastProcessed: in(`select concat(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age)
			where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1`),
	}
}

// deleteFrom deletes the claims of a batch that have no unpublished messages.
//
// A range also locks the row behind its end, which may be the claim of a running handler. The limit keeps the server from
// merging the batch into the DELETE. NOT EXISTS could become a join that reads all produced messages.
func deleteFrom(batch string) string {
	return `delete {schema}idempotency_claim from (
				select event_id as event ` + batch + `
				limit 1000000 for update skip locked
			) batch straight_join {schema}idempotency_claim force index (primary)
			where subscriber_id = $1 and event_id = event and (
				select 1 from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = event limit 1
			) is null`
}

func vitessStatements(in tables.Filler) Statements {
	s := mySQLStatements(in)
	// A tablet adds a limit to each DELETE from one table that has none, even if its syntax forbids that.
	s.forgetProduced = in(`delete from {schema}idempotency_produced_message where {onShard}subscriber_id = $1 and event_id = $2 limit 1000000`, "onShard")
	return s
}
