package queries

import "github.com/watermill-idempotency/idempotency/internal/tables"

const (
	// mySQLSubscribers lists the subscribers with the times of their oldest and newest claims.
	// GROUP BY skips through the index from one subscriber to the next. With ORDER BY in a
	// subquery, MySQL would sort all the claims instead.
	mySQLSubscribers = `with subscriber (id, oldest, newest) as (
				select subscriber_id, min(claimed_at), max(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age) group by subscriber_id
			)`

	// mySQLFromSubscriberClaims selects the claims of subscriber s.
	mySQLFromSubscriberClaims = `from {schema}idempotency_claim c where c.subscriber_id = s.id`

	// mySQLFromMessageClaim selects the claim of stored message p.
	mySQLFromMessageClaim = `from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id`

	// mySQLUnpublishedTotals has each subscriber's number of events with stored messages, and the
	// time of the oldest.
	mySQLUnpublishedTotals = `unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at ` + mySQLFromMessageClaim + `)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)`

	// mySQLFromClaimRange selects the claims of subscriber $1 from time $2 to time $3, inclusive.
	// With BETWEEN and two equal times, MariaDB would read and sort the whole range.
	mySQLFromClaimRange = `from {schema}idempotency_claim force index (idempotency_claim_age)
		where subscriber_id = $1 and claimed_at >= cast($2 as datetime(6))
			and claimed_at < cast($3 as datetime(6)) + interval 1 microsecond`

	// mySQLFromMessages selects the stored messages of subscriber $1.
	mySQLFromMessages = `from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1`

	// mySQLAllRows is for statements that need a LIMIT clause but aren't meant to reach it.
	mySQLAllRows = `limit 1000000`
)

// mySQLStatements returns the SQL for MySQL and MariaDB. Times are returned as strings, using
// CONCAT, because the way that drivers parse times depends on their options.
func mySQLStatements(fill tables.Filler) Statements {
	// fromPart and fromBatch select the claims that subscriber $1 made between $2 and $3.
	const fromPart = `from {schema}idempotency_claim force index (idempotency_claim_age)
		where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3))`
	const fromBatch = `from {schema}idempotency_claim c force index (idempotency_claim_age)
				where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6))`

	return Statements{
		forgetProduced: fill(`delete {schema}idempotency_produced_message
			from {schema}idempotency_produced_message force index (primary) where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),

		forgetClaim: fill(`delete from {schema}idempotency_claim where {onShard}subscriber_id = $1 and event_id = $2`, "onShard"),

		forgetUnchanged: fill(`delete from {schema}idempotency_claim
			where {onShard}subscriber_id = $1 and event_id = $2 and claimed_at = cast($3 as datetime(6))`, "onShard"),

		unpublished: fill(`select subscriber_id, event_id, topic, concat(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic ` + mySQLFromMessageClaim + `) as topic,
					(select c.claimed_at ` + mySQLFromMessageClaim + `) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= utc_timestamp(6) - interval $2 second order by claimed_at limit $3`),

		// The number of claims is left at 0 for [Queries.countOnMySQL] to fill in.
		stats: fill(mySQLSubscribers + `, ` + mySQLUnpublishedTotals + `
			select s.id, 0, concat(s.oldest), concat(s.newest), coalesce(u.events, 0), concat(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id order by s.id`),

		allClaims:  fill(`select 1 from {schema}idempotency_claim`),
		claimRange: fill(`select 1 ` + mySQLFromClaimRange),
		countRange: fill(`select $4, count(*) from (select 1 ` + mySQLFromClaimRange + ` limit {mySQLMaxCounted}) few`),

		timeSample: fill(`select $4, timestampdiff(microsecond, cast($2 as datetime(6)), (
				select claimed_at ` + mySQLFromClaimRange + ` order by claimed_at limit 1 offset {claimsPerSample}
			))`),

		// The subquery finds the oldest remaining claims, so its maximum is where the batch ends.
		oldest: fill(`select concat(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < utc_timestamp(6) - interval $2 second and claimed_at > cast($3 as datetime(6))
				order by claimed_at limit {batchSize}
			) batch`),

		purge:       fill(mySQLDeleteBatch(fromBatch)),
		forgetBatch: fill(mySQLDeleteBatch(fromBatch + ` and topic not like $4`)),

		countBatch: fill(`select count(*), count((
				select 1 ` + mySQLFromMessages + ` and p.event_id = c.event_id limit 1
			)) ` + fromBatch + ` and topic not like $4`),

		subscribersOf: fill(`with subscriber (id) as (select distinct subscriber_id from {schema}idempotency_claim)
			select s.id from subscriber s where exists (select 1 ` + mySQLFromSubscriberClaims + ` and c.event_id = $1)`),

		// This samples the single part from $2 to $3. mySQLPartsQuery repeats it for each part.
		parts: fill(`select $2 as first,
			(select count(*) from (select 1 ` + fromPart + ` limit {sampleSize}) few) as claims,
			(select claimed_at ` + fromPart + ` order by claimed_at limit 1 offset {halfSampleOffset}) as early,
			(select claimed_at ` + fromPart + ` order by claimed_at desc limit 1 offset {halfSampleOffset}) as late`),

		countUpTo: fill(`select count(*) from (select 1 ` + fromBatch + ` limit $4) few`),

		detachCalls: fill(`update {schema}idempotency_call force index (idempotency_call_age) ` + withoutEvent + `
			where subscriber_id = $1 and begun_at < utc_timestamp(6) - interval $2 second and answer is not null order by begun_at limit {batchSize}`),

		countCalls: fill(`select count(*) from (select 1 from {schema}idempotency_call limit {maxCountedCalls}) few`),

		callEstimate: fill(`select 1 from {schema}idempotency_call`),

		replays: fill(`select subscriber_id, position, concat(changed_at) ` + fromReplays),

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
				` + mySQLAllRows + ` for update skip locked
			) batch straight_join {schema}idempotency_claim force index (primary)
			where subscriber_id = $1 and event_id = event and (
				select 1 ` + mySQLFromMessages + ` and p.event_id = event limit 1
			) is null`
}

// vitessStatements returns the SQL for MySQL, adjusted for Vitess.
func vitessStatements(fill tables.Filler) Statements {
	s := mySQLStatements(fill)

	// A tablet adds a LIMIT to any DELETE from one table that lacks it, even in the multi-table
	// syntax used for MySQL, where LIMIT is a syntax error.
	s.forgetProduced = fill(`delete from {schema}idempotency_produced_message where {onShard}subscriber_id = $1 and event_id = $2 `+mySQLAllRows, "onShard")
	return s
}
