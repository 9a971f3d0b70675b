package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

// mySQLStatements returns the SQL for MySQL and MariaDB, in which {selectWithin} starts a SELECT
// with a timeout (see [placeholders]). It lists groups one query at a time, because GROUP BY would
// read the whole index if the statistics are stale. CONCAT with one argument converts a time to
// text.
func mySQLStatements(fill tables.Filler) Statements {
	const (
		fromClaims  = ` from {schema}idempotency_claim c force index (idempotency_claim_age) `
		fromChanges = ` from {schema}idempotency_change force index (idempotency_change_age) `
		fromCalls   = ` from {schema}idempotency_call force index (primary) `
	)

	return Statements{
		subscribers: fill(`{selectWithin $2} subscriber_id, concat(claimed_at)` + fromClaims + `where subscriber_id < $1
			order by subscriber_id desc, claimed_at desc limit 1`),

		claimBound: fill(`{selectWithin $4} concat(claimed_at)` + fromClaims + `where subscriber_id = $1
			and claimed_at < cast($2 as datetime(6)) order by claimed_at desc limit 1 offset $3`),

		// The index covers the event ID but not the topic. Fetching the topic in a subquery means
		// that the table is only read for rows that match.
		claimMatches: fill(`{selectWithin $5} event_id, concat(claimed_at),
			(select t.topic from {schema}idempotency_claim t force index (primary) where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
			` + fromClaims + `where subscriber_id = $1
			and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) and instr(event_id, $4) > 0`),

		newestTopics: fill(`{selectWithin $3} topic` + fromClaims + `where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit ` + topicSampleSize),

		callNames: fill(`{selectWithin $2} name, call_key` + fromCalls + `where name < $1 order by name desc, call_key desc limit 1`),

		callBound: fill(`{selectWithin $4} call_key` + fromCalls + `where name = $1 and call_key < $2 order by call_key desc limit 1 offset $3`),

		callMatches: fill(`{selectWithin $5} call_key, concat(begun_at), answer is not null` + fromCalls + `where name = $1
			and call_key > $2 and call_key <= $3 and instr(call_key, $4) > 0`),

		changeSubscribers: fill(`{selectWithin $2} subscriber_id, concat(changed_at)` + fromChanges + `where subscriber_id < $1
			order by subscriber_id desc, changed_at desc limit 1`),

		changeBound: fill(`{selectWithin $4} concat(changed_at)` + fromChanges + `where subscriber_id = $1
			and changed_at < cast($2 as datetime(6)) order by changed_at desc limit 1 offset $3`),

		changeMatches: fill(`{selectWithin $5} event_id, concat(changed_at)` + fromChanges + `where subscriber_id = $1
			and changed_at > cast($2 as datetime(6)) and changed_at <= cast($3 as datetime(6)) and instr(event_id, $4) > 0 and ` + isChange),
	}
}
