package outbox

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Both queries delete messages, given comma-separated lists of their offsets ($1) and stamps ($2).
//
// They take the lease's advisory lock ($3) before they lock any row, since their transaction usually
// goes on to lease more messages. It could otherwise deadlock with a discard, or lose that lock to
// an instance that still sees the old lease, and then neither instance would take the next batch.
const (
	pgHasLock = `(select true from pg_advisory_xact_lock(hashtextextended($3, 0)))`

	pgStampInList = `{stamp} = any (string_to_array($2::text, ',')::bigint[])`

	pgDeleteQuery = `delete from {table} where ` + pgOffsetInList + ` and ` + pgStampInList + ` and ` + pgHasLock

	// pgDeleteByIndexQuery uses ORDER BY to force the index of offsets. If the table was empty when
	// it was analyzed, PostgreSQL 18 would otherwise read the whole primary key, which keeps growing
	// during a backup. The query can miss a row whose lease is being updated at the same time.
	pgDeleteByIndexQuery = `delete from {table}
		where ctid = any (array(select ctid from {table} where ` + pgOffsetInList + ` order by "offset"))
		and ` + pgStampInList + ` and ` + pgHasLock
)

func (p postgreSQL) delete(ctx context.Context, q querier, published []rowID) error {
	deleted, err := p.deleteRows(ctx, q, published)
	if err != nil {
		return err
	}

	// The lease is normally deleted along with the batch's first row. If a row was already gone, an
	// operator may have discarded it, which moves the lease to a later row. A ttl of zero releases
	// it there.
	if deleted < int64(len(published)) {
		return p.setMovedLeaseExpiry(ctx, q, published[0].offset, 0)
	}
	return nil
}

// deleteRows deletes messages and returns how many of them still existed.
func (p postgreSQL) deleteRows(ctx context.Context, q querier, ids []rowID) (int64, error) {
	offsets := make([]int64, len(ids))
	stamps := make([]int64, len(ids))
	for i, id := range ids {
		offsets[i] = id.offset
		stamps[i] = id.stamp
	}

	run := func(query string) (int64, error) {
		return tables.Affected(q.ExecContext(ctx, p.expand(query), joinInts(offsets), joinInts(stamps), p.table))
	}

	// Only a table that supports bookmarks is known to have a ctid that this role can use.
	if p.bookmarks == nil {
		return run(pgDeleteQuery)
	}

	deleted, err := run(pgDeleteByIndexQuery)
	if err != nil || deleted == int64(len(ids)) {
		return deleted, err
	}

	missed, err := run(pgDeleteQuery)
	return deleted + missed, err
}
