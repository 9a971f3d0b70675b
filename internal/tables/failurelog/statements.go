package failurelog

import (
	"strconv"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Statements holds the SQL that differs between databases. The cost tests (package costtest) must
// run every statement listed here.
type Statements struct {
	// saveFailure inserts a failure, or replaces the event's previous one and increments its count.
	// It takes the subscriber ID, event ID, topic, outcome, error and ordering key.
	saveFailure string

	// failed lists the failures that aren't settled, newest first, with the time as text for
	// [tables.Timestamp]. It takes an event ID and a limit. An empty event ID matches every event.
	failed string

	// forgetFailure deletes one failure.
	forgetFailure string

	// deleteListed deletes a subscriber's failures whose event IDs are in a [listArg], and returns
	// those IDs with their ordering keys. MySQL can't, so only there, lockListed selects them first.
	deleteListed string
	lockListed   string

	// deleteSettled takes the same arguments. It leaves conflicts, since one may have replaced a
	// settled failure after that was read.
	deleteSettled string

	// purgeFailures deletes a subscriber's failures that are older than a number of seconds.
	purgeFailures string
}

// selectClaim returns a row if the failure with the alias f has a claim.
const selectClaim = `select 1 from {schema}idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id`

func postgreSQLStatements(fill tables.Filler) Statements {
	const deleteListed = `delete from {schema}idempotency_failure where subscriber_id = $1 and event_id = any($2::text::text[])`

	return Statements{
		saveFailure: fill(`insert into {schema}idempotency_failure as f (subscriber_id, event_id, topic, outcome, error, ordering_key)
			values ($1, $2, $3, $4, $5, $6)
			on conflict (subscriber_id, event_id) do update
			set topic = excluded.topic, outcome = excluded.outcome, error = excluded.error, ordering_key = excluded.ordering_key,
				failed_at = now(), times = f.times + 1`),

		// Sorting first means that claims only have to be looked up for the newest failures. Each
		// OFFSET 0 keeps the planner from merging its subquery into the outer query.
		failed: fill(`select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, encode(f.ordering_key, 'base64'), to_json(f.failed_at), f.times
			from (select * from {schema}idempotency_failure where $1 in ('', event_id) order by failed_at desc offset 0) f
			where f.outcome = 'conflict' or not exists (
				` + selectClaim + ` offset 0
			) order by f.failed_at desc limit $2`),

		forgetFailure: fill(`delete from {schema}idempotency_failure where subscriber_id = $1 and event_id = $2`),

		deleteListed:  fill(deleteListed + ` returning event_id, encode(ordering_key, 'base64')`),
		deleteSettled: fill(deleteListed + ` and outcome <> 'conflict'`),

		purgeFailures: fill(`delete from {schema}idempotency_failure where subscriber_id = $1 and failed_at < now() - make_interval(secs => $2)`),
	}
}

// mySQLStatements also serves Vitess. The placeholders add the shard key if the tables have one.
// Any names after a statement are placeholders that it must contain; see [tables.Filler].
func mySQLStatements(fill tables.Filler) Statements {
	const deleteListed = `delete /*+ SET_VAR(sql_safe_updates = 0) */ from {schema}idempotency_failure where subscriber_id = $1 and event_id in $2`

	return Statements{
		saveFailure: fill(`insert into {schema}idempotency_failure ({shardColumn}subscriber_id, event_id, topic, outcome, error, ordering_key, failed_at)
			values ({shardValue}$1, $2, $3, $4, $5, $6, utc_timestamp(6))
			on duplicate key update topic = $3, outcome = $4, error = $5, ordering_key = $6, failed_at = utc_timestamp(6), times = times + 1`,
			"shardColumn", "shardValue"),

		failed: fill(`select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, f.ordering_key, concat(f.failed_at), f.times
			from {schema}idempotency_failure f
			where $1 in ('', {ifSharded `+tables.PlainID+`, }f.event_id) and (f.outcome = 'conflict' or not exists (
				`+selectClaim+`
			)) order by f.failed_at desc limit $2`,
			"ifSharded"),

		forgetFailure: fill(`delete from {schema}idempotency_failure where {onShard}subscriber_id = $1 and event_id = $2`,
			"onShard"),

		lockListed: fill(`select event_id, ordering_key from {schema}idempotency_failure where subscriber_id = $1 and event_id in $2 limit 1000000 for update`),

		deleteListed:  fill(deleteListed),
		deleteSettled: fill(deleteListed + ` and outcome <> 'conflict'`),

		purgeFailures: fill(`delete from {schema}idempotency_failure where subscriber_id = $1 and failed_at < utc_timestamp(6) - interval $2 second`),
	}
}

func sqliteStatements(tables.Filler) Statements {
	const deleteListed = `delete from main.idempotency_failure where subscriber_id = $1
			and event_id in (select json_extract(value, '$[0]') from json_each($2))`

	return Statements{
		saveFailure: `insert into main.idempotency_failure as f (subscriber_id, event_id, topic, outcome, error, ordering_key)
			values ($1, $2, $3, $4, $5, $6)
			on conflict (subscriber_id, event_id) do update
			set topic = excluded.topic, outcome = excluded.outcome, error = excluded.error, ordering_key = excluded.ordering_key,
				failed_at = excluded.failed_at, times = f.times + 1`,

		failed: `select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, cast(f.ordering_key as blob), f.failed_at, f.times
			from main.idempotency_failure f
			where $1 in ('', f.event_id) and (f.outcome = 'conflict' or not exists (
				select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
			)) order by f.failed_at desc limit $2`,

		forgetFailure: `delete from main.idempotency_failure where subscriber_id = $1 and event_id = $2`,

		deleteListed:  deleteListed + ` returning event_id, cast(ordering_key as blob)`,
		deleteSettled: deleteListed + ` and outcome <> 'conflict'`,

		purgeFailures: `delete from main.idempotency_failure where subscriber_id = $1 and failed_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds')`,
	}
}

// These queries find failures to delete, and work on every database. The rows are then deleted by
// key, because MySQL locks everything that a DELETE reads, which would include the claims of
// running handlers.
const (
	// isFailureSettled uses a scalar subquery because that's never planned as a scan of all claims.
	isFailureSettled = `(f.outcome <> 'conflict' and (
		` + selectClaim + `
	) is not null)`

	// selectFailures has the columns of a [failureRow].
	selectFailures = `select f.subscriber_id, f.event_id, ` + isFailureSettled

	// settledFailures finds the settled failures of one event ID, or all of them if the ID is
	// empty.
	settledFailures = selectFailures + ` from {schema}idempotency_failure f where $1 in ('', f.event_id) and ` + isFailureSettled + ` order by 1, 2`
)

// skipRetained skips the newest failures that fit into a full log, leaving room for the [Overflow]
// entry.
// MySQL and SQLite don't accept an OFFSET without a LIMIT.
var skipRetained = "limit " + strconv.Itoa(MaxEntries) + " offset " + strconv.Itoa(MaxEntries-1)

// excessFailures finds the failures to evict from a log with more than [MaxEntries] entries.
// It takes the subscriber ID and [OverflowID], which is never evicted.
var excessFailures = selectFailures + ` from (
		select subscriber_id, event_id, outcome from {schema}idempotency_failure
		where subscriber_id = $1 and event_id <> $2 order by failed_at desc ` + skipRetained + `
	) f where (select count(*) from {schema}idempotency_failure where subscriber_id = $1) > ` + strconv.Itoa(MaxEntries)

// shardedExcessFailures replaces [excessFailures] on sharded tables. It's simple enough for
// Vitess's vtgate to merge the results from all shards.
var shardedExcessFailures = `select f.subscriber_id, f.event_id, f.outcome <> 'conflict' and c.event_id is not null from {schema}idempotency_failure f
		left join {schema}idempotency_claim c on c.shard_key = f.shard_key and c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
		where f.subscriber_id = $1 and f.event_id <> $2 order by f.failed_at desc ` + skipRetained
