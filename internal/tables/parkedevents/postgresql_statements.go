package parkedevents

import "github.com/watermill-idempotency/idempotency/internal/tables"

// In this file's SQL, "line" is the queue hash, "place" is an event's position in its queue, and
// "joined" is the name's revision when the event joined its error group.

// gatesOnPostgreSQL replaces [Statements.Gates]. Calling the gate function for each event takes the
// server almost as long as the rest of the batch. So if the table is small relative to the batch,
// as it usually is, this query reads the whole table once instead.
//
// Its only argument is the batch as JSON, which both $1 and {hashPairs} refer to.
const gatesOnPostgreSQL = `select asked_event,
		case when ` + isTableSmall + ` then jsonb_exists_any((
			` + selectQueuedHashes + `
		), array[asked_line, asked_event]) else {gateOfPair} end
	from {hashPairs}`

// isTableSmall is true if the table has at most 8 bytes for each byte of the batch's JSON.
const isTableSmall = `(select pg_relation_size('{schema}idempotency_parked') <= 8 * octet_length($1::text))`

// selectQueuedHashes returns the queue hash and event hash of every queued event as the keys of a
// JSON object. The object serves as a set, so its values mean nothing.
const selectQueuedHashes = `select coalesce(jsonb_object_agg(line, 0) || jsonb_object_agg(event_hash, 0), '{}') from {schema}idempotency_parked where line is not null`

// dropClaimOnPostgreSQL replaces [Statements.dropClaim].
const dropClaimOnPostgreSQL = `delete from {schema}idempotency_claim
	where subscriber_id = ` + tables.OpaqueSubscriber + ` and event_id = $2`

// finishOnPostgreSQL deletes finished events, promotes and leases the events behind them, and
// updates the name's totals. It returns each leased event with the position of its request. Its
// arguments are:
//
//	$1  an array with the row ID of each request
//	$2  an array with each request's event hash and row ID, concatenated
//	$3  an array with the lease for each next event in microseconds, or 0 not to lease it
//	$4  the name
//	$5  the name's revision
//
// The name has to be locked by an earlier statement. If this one took the lock, its snapshot would
// miss the events that were parked while it waited.
const finishOnPostgreSQL = `with gone as (
		` + deleteFinished + `
	), promoted as (
		` + promoteSuccessors + `
	), totals as (
		` + subtractFinished + `
	) ` + selectLeased + ", asked from promoted where lease > 0"

// deleteFinished deletes the rows that pass the same test as [row.matchesLease]. For each, "asked"
// is the position of its request, and next_id is the event behind it, if any.
//
// The subquery around $1 hides the number of IDs from the planner, so that the server reuses one
// plan.
const deleteFinished = `delete from {schema}idempotency_parked g
		where id = any((select $1::text::bigint[])::bigint[]) and event_hash || id = any($2::text::text[]) and state <> 'behind'
		returning array_position($2::text::text[], event_hash || id) as asked, line_events, line_bytes, bytes,
			(select id from {schema}idempotency_parked where g.line_events <> 1 and line = g.line and place > g.place order by place limit 1) as next_id`

// promoteSuccessors makes each next event the head of its queue. (lease > 0)::int is 1 if the event
// is also to be leased, and 0 otherwise.
//
// The second condition on p.id keeps the join from scanning the whole index.
const promoteSuccessors = `update {schema}idempotency_parked p set line_events = g.line_events - 1, line_bytes = g.line_bytes - g.bytes, state = 'retrying',
			due_at = {now}, joined = $5, held_until = (lease > 0)::int * ({now} + lease), leases = leases + (lease > 0)::int
		from (select *, ($3::text::bigint[])[asked] as lease from gone) g
		where p.id = next_id and p.id = any(array(select next_id from gone))
		returning p.*, asked, lease`

// subtractFinished takes the deleted events off the name's totals.
const subtractFinished = `update {schema}idempotency_parked_name n set (events, bytes) = (select n.events - count(*), n.bytes - coalesce(sum(bytes), 0) from gone)
		where name = $4`
