package queries

import "github.com/watermill-idempotency/idempotency/internal/tables"

// mySQLStatements returns the SQL for MySQL and MariaDB.
func mySQLStatements(fill tables.Filler) Statements {
	const inPart = `from {schema}idempotency_claim force index (idempotency_claim_age)
		where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3))`
	const inBatch = `from {schema}idempotency_claim c force index (idempotency_claim_age)
				where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6))`

	return Statements{
		forgetProduced: fill(`delete {schema}idempotency_produced_message
			from {schema}idempotency_produced_message force index (primary) where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),

		forgetClaim: fill(`delete from {schema}idempotency_claim `+
			`where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),

		unpublished: fill(`select subscriber_id, event_id, topic, concat(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= utc_timestamp(6) - interval $2 second order by claimed_at limit $3`),

		// GROUP BY skips through the index from one subscriber to the next. With ORDER BY in a
		// subquery, MySQL would sort all the claims instead.
		stats: fill(`with subscriber (id, oldest, newest) as (
				select subscriber_id, min(claimed_at), max(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age) group by subscriber_id
			), unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)
			select s.id,
				if((select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id limit 1 offset {maxCountedOffset}) is null,
					(select count(*) from {schema}idempotency_claim c where c.subscriber_id = s.id), {maxCounted}),
				concat(s.oldest), concat(s.newest), coalesce(u.events, 0), concat(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id order by s.id`),
		statsLimit: maxCountedClaims,

		oldest: fill(`select concat(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < utc_timestamp(6) - interval $2 second and claimed_at > cast($3 as datetime(6))
				order by claimed_at limit 1000
			) batch`),

		purge:       fill(mySQLDeleteBatch(inBatch)),
		forgetBatch: fill(mySQLDeleteBatch(inBatch + ` and topic not like $4`)),

		countBatch: fill(`select count(*), count((
				select 1 from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = c.event_id limit 1
			)) ` + inBatch + ` and topic not like $4`),

		subscribersOf: fill(`with subscriber (id) as (select distinct subscriber_id from {schema}idempotency_claim)
			select s.id from subscriber s where exists (select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1)`),

		// This samples the single part from $2 to $3. mySQLPartsQuery repeats it for each part.
		parts: fill(`select $2 as first,
			(select count(*) from (select 1 ` + inPart + ` limit {sampleSize}) few) as claims,
			(select claimed_at ` + inPart + ` order by claimed_at limit 1 offset {halfSampleOffset}) as early,
			(select claimed_at ` + inPart + ` order by claimed_at desc limit 1 offset {halfSampleOffset}) as late`),

		lastProcessed: fill(`select concat(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age)
			where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1`),
	}
}

// mySQLDeleteBatch returns a statement that deletes a batch's claims, except those with unpublished
// messages. batch holds the FROM and WHERE clauses that select the claims.
//
// A range scan also locks the row just past its end, which may be a running handler's claim, so the
// batch is selected with SKIP LOCKED. The LIMIT keeps the server from merging that subquery into
// the DELETE. The check for messages avoids NOT EXISTS, which could become a join that reads all
// stored messages.
func mySQLDeleteBatch(batch string) string {
	return `delete {schema}idempotency_claim from (
				select event_id as event ` + batch + `
				limit 1000000 for update skip locked
			) batch straight_join {schema}idempotency_claim force index (primary)
			where subscriber_id = $1 and event_id = event and (
				select 1 from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = event limit 1
			) is null`
}

// vitessStatements returns the SQL for MySQL, adjusted for Vitess.
func vitessStatements(fill tables.Filler) Statements {
	s := mySQLStatements(fill)

	// A tablet adds a LIMIT to any DELETE from one table that lacks it, even in the multi-table
	// syntax used for MySQL, where LIMIT is a syntax error.
	s.forgetProduced = fill(`delete from {schema}idempotency_produced_message `+
		`where {onShard}subscriber_id = $1 and event_id = $2 limit 1000000`, "onShard")
	return s
}
