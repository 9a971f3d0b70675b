package dialect

import (
	"context"
	"strconv"
	"time"
)

// On PostgreSQL, the lease has no table of its own. It's a JSON object in the metadata column of
// whichever message was first when the lease was taken. A late commit can put another message in
// front of that one, so the queries search the first MaxBatchMessages rows for the lease.
//
// A sequential forwarder finds its lease by the batch's first offset (TakeBatch, SetLeaseExpiry),
// and a keyed forwarder by its owner ID (AcquireOrRenewLease, ReleaseLease). The object's fields
// are:
//
//   - leased_until: the expiry, in Unix seconds.
//   - owner: the owner ID, if a keyed forwarder has the lease.
//   - batch: the batch's first offset, if a discard has moved the lease to a later message.
//
// In a query, [postgreSQL.expand] replaces {newLease} and {isLeased} with these expressions.
const (
	// pgNewLease is the metadata for a lease that expires in $1 seconds.
	pgNewLease = `json_build_object('leased_until', (extract(epoch from clock_timestamp()) + $1::float8)::text)`

	// pgIsLeased is true for a row with an unexpired lease.
	pgIsLeased = `coalesce((metadata ->> 'leased_until')::float8, 0) > extract(epoch from clock_timestamp())`
)

// An advisory lock on the table's name ($1) serializes attempts to take the lease. It needs a
// separate statement, or the lease query's snapshot would miss what the lock's previous holder
// committed.
const (
	pgTryLockQuery = "select pg_try_advisory_xact_lock(hashtextextended($1, 0))"
	pgLockQuery    = "select pg_advisory_xact_lock(hashtextextended($1, 0))"
)

// pgTakeBatchQuery takes the lease for $1 seconds (see [pgNewLease]) and returns a batch of up to
// $2 messages and $3 bytes, unless another instance has the lease. If several rows share the first
// offset, they all get the lease, so "limit 1" is needed to keep the join from duplicating messages.
//
// If any row in next is already leased, HAVING leaves the subquery without a row, so nothing is
// updated and the batch is empty.
const pgTakeBatchQuery = `with next as (
		select "offset", {stamp} as stamp, payload, {isLeased} as is_leased, sum({payloadSize}) over (order by "offset") as size
		from (select * from {table} where {fromStart}
			order by "offset" limit $2) first
	), lease as (
		update {table} set metadata = {newLease}
		where "offset" = (select min("offset") from next having not bool_or(is_leased)) and not {isLeased}
		returning "offset"
	)
	select next."offset", next.stamp, next.payload from next, (select "offset" from lease limit 1) lease
	where next.size <= $3 or next."offset" = lease."offset" order by next."offset"`

func (p postgreSQL) buildTakeBatch() (string, []any) {
	return p.fromStart(pgTakeBatchQuery, LeaseDuration.Seconds(), MaxBatchMessages, MaxBatchBytes)
}

func (p postgreSQL) TakeBatch(ctx context.Context, q Querier) ([]Message, error) {
	var hasLock bool
	if err := q.QueryRowContext(ctx, pgTryLockQuery, p.table).Scan(&hasLock); err != nil {
		return nil, err
	}
	if !hasLock {
		return nil, nil
	}

	// This also moves the bookmark past the previous batch.
	waiting, err := p.searchRange(ctx, q)
	if err != nil || waiting.IsEmpty() {
		return nil, err
	}

	query, args := p.buildTakeBatch()
	return queryMessages(ctx, q, query, args...)
}

func (p postgreSQL) SetLeaseExpiry(ctx context.Context, q Querier, firstOffset int64, ttl time.Duration) error {
	const query = `update {table} set metadata = {newLease} where "offset" = $2`

	rowExists, err := execAffected(ctx, q, p.expand(query), ttl.Seconds(), firstOffset)
	if err != nil {
		return err
	}
	if !rowExists {
		return p.setMovedLeaseExpiry(ctx, q, firstOffset, ttl)
	}
	return nil
}

// setMovedLeaseExpiry is SetLeaseExpiry for a batch whose first message an operator has discarded.
// Discarding moves the lease to a later message and records the original offset under "batch".
func (p postgreSQL) setMovedLeaseExpiry(ctx context.Context, q Querier, firstOffset int64, ttl time.Duration) error {
	const query = `update {table} set metadata = (metadata::jsonb || {newLease}::jsonb)::json
	where "offset" = any (array(select "offset" from {table} where "offset" >= $4 order by "offset" limit $2))
		and metadata ->> 'batch' = $3`

	batch := strconv.FormatInt(firstOffset, 10)
	_, err := q.ExecContext(ctx, p.expand(query), ttl.Seconds(), MaxBatchMessages, batch, firstOffset)
	return err
}

// AcquireOrRenewLease puts the lease on the first message, where TakeBatch will see it. Messages
// that used to be first keep their copy of the lease until it's released or they're deleted.
func (p postgreSQL) AcquireOrRenewLease(ctx context.Context, q Querier, owner int64) (OffsetRange, error) {
	// The query updates nothing if any of the first $2 messages is leased to someone other than $3.
	const query = `with next as (
		select "offset", metadata from {table} where "offset" between cast($4 as bigint) and cast($5 as bigint)
			order by "offset" limit $2
	)
	update {table} set metadata = ({newLease}::jsonb || jsonb_build_object('owner', $3::text))::json
	where "offset" = (select min("offset") from next having not bool_or({isLeased} and metadata ->> 'owner' is distinct from $3))`

	// Wait for the lock, or the owner would lose its lease whenever another instance happened to be
	// polling.
	if _, err := q.ExecContext(ctx, pgLockQuery, p.table); err != nil {
		return OffsetRange{}, err
	}

	waiting, err := p.searchRange(ctx, q)
	if err != nil || waiting.IsEmpty() {
		return OffsetRange{}, err
	}

	ownerText := strconv.FormatInt(owner, 10)
	hasLease, err := execAffected(ctx, q, p.expand(query),
		LeaseDuration.Seconds(), MaxBatchMessages, ownerText, waiting.First, waiting.Last)
	if err != nil || !hasLease {
		return OffsetRange{}, err
	}

	// Without bookmarks, the search range has no end.
	if p.bookmarks == nil {
		return offsetsUpToLast(ctx, p, q)
	}
	return waiting, nil
}

func (p postgreSQL) ReleaseLease(ctx context.Context, q Querier, owner int64) error {
	const query = `update {table} set metadata = '{}'
	where "offset" = any (array(select "offset" from {table} where "offset" between cast($3 as bigint) and cast($4 as bigint)
			order by "offset" limit $1))
		and metadata ->> 'owner' = $2`

	waiting, err := p.searchRange(ctx, q)
	if err != nil || waiting.IsEmpty() {
		return err
	}

	ownerText := strconv.FormatInt(owner, 10)
	_, err = q.ExecContext(ctx, p.expand(query), MaxBatchMessages, ownerText, waiting.First, waiting.Last)
	return err
}
