package ledger

import "github.com/watermill-idempotency/idempotency/internal/tables"

// postgreSQLSelectCall has the [callColumns]. It converts begun_at to text for [tables.Timestamp].
// The last column reports whether the call is in progress.
const postgreSQLSelectCall = `select name, key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), encode(ordering_key, 'base64'),
			to_json(begun_at), attempts, answer is null and held_until > now()`

// postgreSQLIsOpen means "answer is null", for statements that find a call by its primary key. That
// spelling would let the planner use the index of open calls, which its statistics usually show as
// empty, and read every call that an outage has left open.
const postgreSQLIsOpen = `num_nulls(answer) = 1`

// postgreSQLIsExpired holds for a call that a purge with the cutoff $1 deletes.
const postgreSQLIsExpired = `answer is not null and begun_at < $1 and held_until < $1`

func postgreSQLStatements(fill tables.Filler) Statements {
	return Statements{
		beginCall: []string{fill(`insert into {schema}idempotency_call as c (name, key, request, holder, held_until, subscriber_id, event_id, ordering_key)
			values ($1, $2, $3, $4, now() + make_interval(secs => $5), $6, $7, $8)
			on conflict (name, key) do update set holder = excluded.holder, held_until = excluded.held_until, attempts = c.attempts + 1
			where c.answer is null and c.request = excluded.request and c.begun_at > now() - make_interval(secs => $9)
				and (c.held_until <= now() or c.holder in (excluded.holder, 'released'))`)},

		answerCall: fill(`insert into {schema}idempotency_call as c (name, key, request, holder, held_until, answer, subscriber_id, event_id, ordering_key)
			values ($1, $2, $3, $4, now(), $5, $6, $7, $8)
			on conflict (name, key) do update set answer = coalesce(c.answer, excluded.answer) returning answer`),

		callNotExecuted: fill(`delete from {schema}idempotency_call
			where name = $1 and key = $2 and holder = $3 and attempts = 1 and ` + postgreSQLIsOpen),

		releaseCall: fill(`update {schema}idempotency_call set holder = 'released' where name = $1 and key = $2 and holder = $3`),

		readCall: fill(postgreSQLSelectCall + `
			from {schema}idempotency_call where name = $1 and key = $2`),

		exampleAnswer: fill(`select answer from (
				(select answer, begun_at from {schema}idempotency_call where name = $1 and key < $2 and answer is not null order by key desc limit ` + exampleSampleSize + `)
				union all
				(select answer, begun_at from {schema}idempotency_call where name = $1 and key > $2 and answer is not null order by key limit ` + exampleSampleSize + `)
			) near order by begun_at desc limit 1`),

		openCalls: fill(postgreSQLSelectCall + `
			from {schema}idempotency_call where answer is null and $1 in ('', name) and begun_at <= now() - make_interval(secs => $2) order by begun_at limit $3`),

		answerCallByHand: fill(`update {schema}idempotency_call set answer = $1, held_until = now() where name = $2 and key = $3`),

		forgetCall: fill(`delete from {schema}idempotency_call
			where name = $1 and key = $2 and ` + postgreSQLIsOpen + ` and held_until <= now()`),

		callPage: fill(`select key, ` + postgreSQLIsExpired + `
			from {schema}idempotency_call where name = $2 and key > $3 order by key limit $4`),

		purgePage: fill(`delete from {schema}idempotency_call
			where ` + postgreSQLIsExpired + ` and name = $2 and key > $3 and key <= $4`),

		now: `select to_json(now())`,
	}
}
