package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

// Statements are the SQL of one dialect. Each needs a budget in integration/internal/costtest.
type Statements struct {
	// These queries return each group of an [index] with its highest position. On MySQL, they take a group and return the next below it.
	subscribers, callNames string
	// These queries take a group, a position and a number. They return the position that many rows further down, if there is one.
	claimBound, callBound string
	// These queries take a group, an exclusive lower position, an inclusive upper one, and the bytes to find.
	claimMatches, callMatches string
	// newestTopics takes a subscriber ID, and a pattern of topics to leave out.
	newestTopics string
}

// On MySQL, the last argument of each query is its time limit in milliseconds. MariaDB reads the first comment, and MySQL the second.
var marks = tables.Marks{"selectWithin": "/*M! set statement max_statement_time = {arg}e-3 for */ select /*+ max_execution_time({arg}) */"}

// The recursions jump from one group to the next in the index.
func postgreSQLStatements(in tables.Filler) Statements {
	return Statements{
		subscribers: in(`with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)
			select s.id, to_json((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = s.id order by c.claimed_at desc limit 1))
			from subscriber s where s.id is not null`),
		claimBound: in(`select to_json(claimed_at) from (
				select claimed_at from {schema}idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3
			) bound`),
		claimMatches: in(`select event_id, to_json(claimed_at), topic from {schema}idempotency_claim
			where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and position($4::bytea in textsend(event_id)) > 0 order by claimed_at desc`),
		newestTopics: in(`select topic from {schema}idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`),

		callNames: in(`with recursive names (name) as (
				select min(name) from {schema}idempotency_call
				union all
				select (select min(c.name) from {schema}idempotency_call c where c.name > n.name) from names n where n.name is not null
			)
			select n.name, (select c.key from {schema}idempotency_call c where c.name = n.name order by c.key desc limit 1) from names n where n.name is not null`),
		callBound: in(`select key from {schema}idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3`),
		callMatches: in(`select key, to_json(begun_at), answer is not null from {schema}idempotency_call
			where name = $1 and key > $2 and key <= $3 and position($4::bytea in textsend(key)) > 0 order by key desc`),
	}
}

// With old statistics, GROUP BY would read the whole index to list the groups.
func mySQLStatements(in tables.Filler) Statements {
	const (
		claims = ` from {schema}idempotency_claim c force index (idempotency_claim_age) `
		calls  = ` from {schema}idempotency_call force index (primary) `
	)
	return Statements{
		subscribers: in(`{selectWithin $2} subscriber_id, concat(claimed_at)` + claims + `where subscriber_id < $1
			order by subscriber_id desc, claimed_at desc limit 1`),
		claimBound: in(`{selectWithin $4} concat(claimed_at)` + claims + `where subscriber_id = $1
			and claimed_at < cast($2 as datetime(6)) order by claimed_at desc limit 1 offset $3`),
		// The index has the event ID but not the topic. With the subquery, the server reads the table only for matches.
		claimMatches: in(`{selectWithin $5} event_id, concat(claimed_at),
			(select t.topic from {schema}idempotency_claim t force index (primary) where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
			` + claims + `where subscriber_id = $1
			and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) and instr(event_id, $4) > 0`),
		newestTopics: in(`{selectWithin $3} topic` + claims + `where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`),

		callNames: in(`{selectWithin $2} name, call_key` + calls + `where name < $1 order by name desc, call_key desc limit 1`),
		callBound: in(`{selectWithin $4} call_key` + calls + `where name = $1 and call_key < $2 order by call_key desc limit 1 offset $3`),
		callMatches: in(`{selectWithin $5} call_key, concat(begun_at), answer is not null` + calls + `where name = $1
			and call_key > $2 and call_key <= $3 and instr(call_key, $4) > 0`),
	}
}

func sqliteStatements(tables.Filler) Statements {
	return Statements{
		subscribers: `with recursive subscriber (id) as (
				select min(subscriber_id) from main.idempotency_claim
				union all
				select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)
			select s.id, (select max(c.claimed_at) from main.idempotency_claim c where c.subscriber_id = s.id) from subscriber s where s.id is not null`,
		claimBound: `select claimed_at from main.idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3`,
		// The index has the event ID but not the topic. With the subquery, SQLite reads the table only for matches.
		claimMatches: `select event_id, claimed_at, (select t.topic from main.idempotency_claim t where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
			from main.idempotency_claim c indexed by idempotency_claim_age
			where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and instr(cast(event_id as blob), $4) > 0`,
		newestTopics: `select topic from main.idempotency_claim indexed by idempotency_claim_age
			where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`,

		callNames: `with recursive names (name) as (
				select min(name) from main.idempotency_call
				union all
				select (select min(c.name) from main.idempotency_call c where c.name > n.name) from names n where n.name is not null
			)
			select n.name, (select max(c.key) from main.idempotency_call c where c.name = n.name) from names n where n.name is not null`,
		callBound: `select key from main.idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3`,
		callMatches: `select key, begun_at, answer is not null from main.idempotency_call
			where name = $1 and key > $2 and key <= $3 and instr(cast(key as blob), $4) > 0`,
	}
}
