package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

const (
	// sqliteSubscribers lists the subscriber IDs, followed by a NULL. It skips through the index
	// from one to the next, instead of reading every row.
	sqliteSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from main.idempotency_claim
				union all
				select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// sqliteChangeSubscribers does the same in the audit log.
	sqliteChangeSubscribers = `with recursive subscriber (id) as (
				select min(subscriber_id) from main.idempotency_change
				union all
				select (select min(c.subscriber_id) from main.idempotency_change c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)`

	// sqliteCallNames does the same for the names of calls.
	sqliteCallNames = `with recursive names (name) as (
				select min(name) from main.idempotency_call
				union all
				select (select min(c.name) from main.idempotency_call c where c.name > n.name) from names n where n.name is not null
			)`
)

// sqliteStatements returns the SQL for SQLite, where the tables are always in the main schema.
func sqliteStatements(tables.Filler) Statements {
	return Statements{
		subscribers: sqliteSubscribers + `
			select s.id, (select max(c.claimed_at) from main.idempotency_claim c where c.subscriber_id = s.id) from subscriber s where s.id is not null`,

		claimBound: `select claimed_at from main.idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3`,

		// The index covers the event ID but not the topic. Fetching the topic in a subquery means
		// that the table is only read for rows that match.
		claimMatches: `select event_id, claimed_at, (select t.topic from main.idempotency_claim t where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
			from main.idempotency_claim c indexed by idempotency_claim_age
			where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and instr(cast(event_id as blob), $4) > 0`,

		newestTopics: `select topic from main.idempotency_claim indexed by idempotency_claim_age
			where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit ` + topicSampleSize,

		callNames: sqliteCallNames + `
			select n.name, (select max(c.key) from main.idempotency_call c where c.name = n.name) from names n where n.name is not null`,

		callBound: `select key from main.idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3`,

		callMatches: `select key, begun_at, answer is not null from main.idempotency_call
			where name = $1 and key > $2 and key <= $3 and instr(cast(key as blob), $4) > 0`,

		changeSubscribers: sqliteChangeSubscribers + `
			select s.id, (select max(c.changed_at) from main.idempotency_change c where c.subscriber_id = s.id) from subscriber s where s.id is not null`,

		changeBound: `select changed_at from main.idempotency_change where subscriber_id = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3`,

		changeMatches: `select event_id, changed_at from main.idempotency_change indexed by idempotency_change_age
			where subscriber_id = $1 and changed_at > $2 and changed_at <= $3 and instr(cast(event_id as blob), $4) > 0 and ` + isChange,
	}
}
