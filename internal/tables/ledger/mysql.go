package ledger

import "github.com/watermill-idempotency/idempotency/internal/tables"

// mySQLSelectCall has the [callColumns]. It converts begun_at to text for [tables.Timestamp]. The
// last column reports whether the call is in progress.
const mySQLSelectCall = `select name, call_key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), ordering_key,
			concat(begun_at), attempts, answer is null and held_until > utc_timestamp(6)`

// mySQLIsExpired holds for a call that a purge with the cutoff $1 deletes. With "answer is not
// null", the server could choose the index of open calls, and read every answered call in it.
const mySQLIsExpired = `if(answer is null, false, begun_at < cast($1 as datetime(6)) and held_until < cast($1 as datetime(6)))`

// mySQLStatements returns the SQL for MySQL and Vitess. See [Statements] for what each statement
// does and takes. Any names after a statement are placeholders that it must contain; see
// [tables.Filler].
func mySQLStatements(fill tables.Filler) Statements {
	return Statements{
		// MySQL's upsert has no WHERE clause, so taking over a call is a separate statement.
		beginCall: []string{
			fill(`update {schema}idempotency_call set holder = $4, held_until = utc_timestamp(6) + interval $5 second, attempts = attempts + 1
				where name = $1 and call_key = $2 and answer is null and request = $3 and begun_at > utc_timestamp(6) - interval $9 second
					and (held_until <= utc_timestamp(6) or holder in ($4, 'released'))`),
			fill(`insert into {schema}idempotency_call (name, call_key, request, holder, begun_at, held_until, subscriber_id, event_id, ordering_key)
				values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6) + interval $5 second, $6, $7, $8)`),
		},

		// MySQL has no RETURNING, so a second statement reads the answer. The semicolon must end
		// its line, since that's where the query is split if the connection takes one statement at
		// a time.
		answerCall: fill(`insert into {schema}idempotency_call (name, call_key, request, holder, begun_at, held_until, answer, subscriber_id, event_id, ordering_key)
				values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6), $5, $6, $7, $8) on duplicate key update answer = coalesce(answer, $5);
			select answer from {schema}idempotency_call where name = $1 and call_key = $2`),

		callNotExecuted: fill(`delete from {schema}idempotency_call where name = $1 and call_key = $2 and holder = $3 and attempts = 1 and answer is null`),

		releaseCall: fill(`update {schema}idempotency_call set holder = 'released' where name = $1 and call_key = $2 and holder = $3`),

		readCall: fill(mySQLSelectCall + `
			from {schema}idempotency_call where name = $1 and call_key = $2`),

		// Vitess's vtgate sorts the rows from all shards again, so each half of the union has to
		// return its sort column.
		exampleAnswer: fill(`select answer from (
				(select {ifSharded call_key, }answer, begun_at from {schema}idempotency_call force index (primary)
					where name = $1 and call_key < $2 and answer is not null order by call_key desc limit `+exampleSampleSize+`)
				union all
				(select {ifSharded call_key, }answer, begun_at from {schema}idempotency_call force index (primary)
					where name = $1 and call_key > $2 and answer is not null order by call_key limit `+exampleSampleSize+`)
			) near order by begun_at desc limit 1`, "ifSharded"),

		openCalls: fill(mySQLSelectCall + `
			from {schema}idempotency_call
			where answer is null and $1 in ('', name) and begun_at <= utc_timestamp(6) - interval $2 second order by begun_at limit $3`),

		// MySQL only counts rows whose values change. Setting held_until also makes the row count
		// if the answer is the same as before.
		answerCallByHand: fill(`update {schema}idempotency_call set answer = $1, held_until = utc_timestamp(6) where name = $2 and call_key = $3`),

		forgetCall: fill(`delete from {schema}idempotency_call
			where name = $1 and call_key = $2 and answer is null and held_until <= utc_timestamp(6)`),

		callPage: fill(`select call_key, ` + mySQLIsExpired + `
			from {schema}idempotency_call force index (primary) where name = $2 and call_key > $3 order by call_key limit $4`),

		purgePage: fill(`delete from {schema}idempotency_call
			where ` + mySQLIsExpired + ` and name = $2 and call_key > $3 and call_key <= $4`),

		now: `select concat(utc_timestamp(6))`,
	}
}
