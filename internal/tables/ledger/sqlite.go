package ledger

import "github.com/watermill-idempotency/idempotency/internal/tables"

// sqliteTimeFormat must match the table's columns, because times are compared as text.
const sqliteTimeFormat = "'%Y-%m-%dT%H:%M:%fZ'"

// sqliteNow is the current time in the format of the table's columns.
const sqliteNow = "strftime(" + sqliteTimeFormat + ", 'now')"

// sqliteSelectCall has the [callColumns]. The last column reports whether the call is in progress.
const sqliteSelectCall = `select name, key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), cast(ordering_key as blob),
			begun_at, attempts, answer is null and held_until > ` + sqliteNow

// sqliteIsExpired holds for a call that a purge with the cutoff $1 deletes.
const sqliteIsExpired = `answer is not null and begun_at < $1 and held_until < $1`

func sqliteStatements(tables.Filler) Statements {
	return Statements{
		beginCall: []string{`insert into main.idempotency_call as c (name, key, request, holder, held_until, subscriber_id, event_id, ordering_key)
			values ($1, $2, $3, $4, ` + sqliteNowPlus("$5") + `, $6, $7, $8)
			on conflict (name, key) do update set holder = excluded.holder, held_until = excluded.held_until, attempts = c.attempts + 1
			where c.answer is null and c.request = excluded.request and c.begun_at > ` + sqliteNowPlus("-$9") + `
				and (c.held_until <= ` + sqliteNow + ` or c.holder in (excluded.holder, 'released'))`},

		answerCall: `insert into main.idempotency_call as c (name, key, request, holder, held_until, answer, subscriber_id, event_id, ordering_key)
			values ($1, $2, $3, $4, ` + sqliteNow + `, $5, $6, $7, $8)
			on conflict (name, key) do update set answer = coalesce(c.answer, excluded.answer) returning answer`,

		callNotExecuted: `delete from main.idempotency_call where name = $1 and key = $2 and holder = $3 and attempts = 1 and answer is null`,

		releaseCall: `update main.idempotency_call set holder = 'released' where name = $1 and key = $2 and holder = $3`,

		readCall: sqliteSelectCall + `
			from main.idempotency_call where name = $1 and key = $2`,

		exampleAnswer: `select answer from (
				select * from (select answer, begun_at from main.idempotency_call where name = $1 and key < $2 and answer is not null order by key desc limit ` + exampleSampleSize + `)
				union all
				select * from (select answer, begun_at from main.idempotency_call where name = $1 and key > $2 and answer is not null order by key limit ` + exampleSampleSize + `)
			) order by begun_at desc limit 1`,

		openCalls: sqliteSelectCall + `
			from main.idempotency_call
			where answer is null and $1 in ('', name) and begun_at <= ` + sqliteNowPlus("-$2") + ` order by begun_at limit $3`,

		answerCallByHand: `update main.idempotency_call set answer = $1, held_until = ` + sqliteNow + ` where name = $2 and key = $3`,

		forgetCall: `delete from main.idempotency_call
			where name = $1 and key = $2 and answer is null and held_until <= ` + sqliteNow,

		callPage: `select key, ` + sqliteIsExpired + `
			from main.idempotency_call where name = $2 and key > $3 order by key limit $4`,

		purgePage: `delete from main.idempotency_call
			where ` + sqliteIsExpired + ` and name = $2 and key > $3 and key <= $4`,

		now: `select ` + sqliteNow,
	}
}

// sqliteNowPlus is like [sqliteNow], but adds a number of seconds, given as an SQL expression.
func sqliteNowPlus(seconds string) string {
	return "strftime(" + sqliteTimeFormat + ", 'now', " + seconds + " || ' seconds')"
}
