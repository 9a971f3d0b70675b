package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

// Statements holds the search queries for one dialect. Each one needs a budget in
// integration/internal/costtest. See [index] for what groups and positions are.
//
// On MySQL, every query takes its timeout in milliseconds as an extra, final argument.
type Statements struct {
	// subscribers and callNames return every group with its highest position. On MySQL, they
	// instead take a group and return only the one that sorts just before it.
	subscribers string
	callNames   string

	// claimBound and callBound take a group, a position and a row count. They skip that many rows
	// below the position, and return the position of the next row, if there is one.
	claimBound string
	callBound  string

	// claimMatches and callMatches return the matches in one batch. They take a group, an exclusive
	// lower bound, an inclusive upper bound and the bytes to look for.
	claimMatches string
	callMatches  string

	// newestTopics returns the topics of a subscriber's newest claims. It takes the subscriber ID
	// and a LIKE pattern for topics to exclude.
	newestTopics string
}

// placeholders defines {selectWithin}, which starts a SELECT with a timeout in milliseconds.
// MariaDB obeys the first SQL comment, and MySQL the second.
var placeholders = tables.Placeholders{
	"selectWithin": "/*M! set statement max_statement_time = {arg}e-3 for */ " +
		"select /*+ max_execution_time({arg}) */",
}

// postgreSQLStatements lists groups with recursive queries, which skip from one group to the next
// in the index instead of reading every row.
func postgreSQLStatements(fill tables.Filler) Statements {
	return Statements{
		subscribers: fill(`with recursive subscriber (id) as (
				select min(subscriber_id) from {schema}idempotency_claim
				union all
				select (select min(c.subscriber_id) from {schema}idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
			)
			select s.id, to_json((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = s.id order by c.claimed_at desc limit 1))
			from subscriber s where s.id is not null`),

		claimBound: fill(`select to_json(claimed_at) from (
				select claimed_at from {schema}idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3
			) bound`),

		claimMatches: fill(`select event_id, to_json(claimed_at), topic from {schema}idempotency_claim
			where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and position($4::bytea in textsend(event_id)) > 0 order by claimed_at desc`),

		newestTopics: fill(`select topic from {schema}idempotency_claim ` +
			`where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`),

		callNames: fill(`with recursive names (name) as (
				select min(name) from {schema}idempotency_call
				union all
				select (select min(c.name) from {schema}idempotency_call c where c.name > n.name) from names n where n.name is not null
			)
			select n.name, (select c.key from {schema}idempotency_call c where c.name = n.name order by c.key desc limit 1) from names n where n.name is not null`),

		callBound: fill(`select key from {schema}idempotency_call ` +
			`where name = $1 and key < $2 order by key desc limit 1 offset $3`),

		callMatches: fill(`select key, to_json(begun_at), answer is not null from {schema}idempotency_call
			where name = $1 and key > $2 and key <= $3 and position($4::bytea in textsend(key)) > 0 order by key desc`),
	}
}

// mySQLStatements lists groups one query at a time, because GROUP BY would read the whole index if
// the statistics are stale.
func mySQLStatements(fill tables.Filler) Statements {
	const (
		fromClaims = ` from {schema}idempotency_claim c force index (idempotency_claim_age) `
		fromCalls  = ` from {schema}idempotency_call force index (primary) `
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

		newestTopics: fill(`{selectWithin $3} topic` + fromClaims +
			`where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20`),

		callNames: fill(`{selectWithin $2} name, call_key` + fromCalls +
			`where name < $1 order by name desc, call_key desc limit 1`),

		callBound: fill(`{selectWithin $4} call_key` + fromCalls +
			`where name = $1 and call_key < $2 order by call_key desc limit 1 offset $3`),

		callMatches: fill(`{selectWithin $5} call_key, concat(begun_at), answer is not null` + fromCalls +
			`where name = $1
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

		claimBound: `select claimed_at from main.idempotency_claim ` +
			`where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3`,

		// The index covers the event ID but not the topic. Fetching the topic in a subquery means
		// that the table is only read for rows that match.
		claimMatches: `select event_id, claimed_at, (select t.topic from main.idempotency_claim t ` +
			`where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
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

		callBound: `select key from main.idempotency_call ` +
			`where name = $1 and key < $2 order by key desc limit 1 offset $3`,

		callMatches: `select key, begun_at, answer is not null from main.idempotency_call
			where name = $1 and key > $2 and key <= $3 and instr(cast(key as blob), $4) > 0`,
	}
}
