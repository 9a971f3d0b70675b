package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

const (
	// pgSubscribers lists the subscriber IDs, followed by a NULL. It skips through the index from
	// one to the next, instead of reading every row.
	pgSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// pgChangeSubscribers does the same in the audit log.
	pgChangeSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_change
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_change c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// pgCallNames does the same for the names of calls.
	pgCallNames = `with recursive names (name) as (
				select min(name) from {schema}idempotency_call
				union all
				select (select min(c.name) from {schema}idempotency_call c where c.name > n.name) from names n where n.name is not null
			)`
)

// postgreSQLStatements returns the SQL for PostgreSQL. textsend converts an ID to bytes, so that
// it's compared byte for byte. Times go through to_json so that their format doesn't depend on the
// session's settings.
func postgreSQLStatements(fill tables.Filler) Statements {
	return Statements{
		subscribers: fill(pgSubscribers + `
			select s.id, to_json((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = s.id order by c.claimed_at desc limit 1))
			from subscriber s where s.id is not null`),

		claimBound: fill(`select to_json(claimed_at) from (
				select claimed_at from {schema}idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3
			) bound`),

		claimMatches: fill(`select event_id, to_json(claimed_at), topic from {schema}idempotency_claim
			where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and position($4::bytea in textsend(event_id)) > 0 order by claimed_at desc`),

		newestTopics: fill(`select topic from {schema}idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit ` + topicSampleSize),

		callNames: fill(pgCallNames + `
			select n.name, (select c.key from {schema}idempotency_call c where c.name = n.name order by c.key desc limit 1) from names n where n.name is not null`),

		callBound: fill(`select key from {schema}idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3`),

		callMatches: fill(`select key, to_json(begun_at), answer is not null from {schema}idempotency_call
			where name = $1 and key > $2 and key <= $3 and position($4::bytea in textsend(key)) > 0 order by key desc`),

		changeSubscribers: fill(pgChangeSubscribers + `
			select s.id, to_json((select c.changed_at from {schema}idempotency_change c where c.subscriber_id = s.id order by c.changed_at desc limit 1))
			from subscriber s where s.id is not null`),

		changeBound: fill(`select to_json(changed_at) from (
				select changed_at from {schema}idempotency_change where subscriber_id = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3
			) bound`),

		changeMatches: fill(`select event_id, to_json(changed_at) from {schema}idempotency_change
			where subscriber_id = $1 and changed_at > $2 and changed_at <= $3 and position($4::bytea in textsend(event_id)) > 0
			and ` + isChange + ` order by changed_at desc`),
	}
}
