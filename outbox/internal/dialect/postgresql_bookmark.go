package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// bookmark lets a poll on PostgreSQL skip the messages that have already been forwarded. The server
// keeps deleted rows for as long as an older snapshot is open, as it is during a backup, so a poll
// that started at the beginning of the table would read them all again.
//
// An offset alone isn't enough, because transactions don't commit in offset order. A bookmark
// therefore also records a snapshot, in which no message had an offset below floor. If such a
// message appears later, its transaction must have been unfinished in that snapshot, so the primary
// key finds it by its transaction_id. This relies on nothing that other instances do, except that
// they store their transaction's ID in that column, as every version does.
//
// A failover, a crash or a restore can reuse transaction IDs and bring deleted messages back, and
// PgBouncer can hide all three from its clients. The statement that uses a bookmark therefore also
// checks its epoch and sequenceValue, and reads the whole table if either shows such a change.
//
// Some queries still read the deleted rows: those that measure the backlog, and a keyed forwarder's
// scans while one ordering key is blocked.
type bookmark struct {
	floor    int64
	snapshot string

	// epoch identifies the table and the run of the server. See [epochExpression].
	epoch int64

	// sequenceValue is the last offset that the table's sequence had issued.
	sequenceValue int64

	// fullScanAt is when to ignore the bookmark once. That's the only way to find rows that someone
	// has copied into the table with their old offsets and transaction IDs.
	fullScanAt time.Time
}

// The interval between full scans is fullScanSpacing times the duration of the last one, within
// these limits. The minimum makes a scan due each time an idle forwarder polls in a transaction.
const (
	fullScanSpacing     = 50
	minFullScanInterval = TxPollInterval - time.Second
	maxFullScanInterval = 5 * time.Minute
)

// maxBookmarkLag is how many offsets a bookmark can fall behind the sequence before it's worth a
// transaction to move it. It limits how many deleted messages each peek reads.
const maxBookmarkLag = 32

// errStaleBookmark makes a peek fall back on a transaction, since a peek can't move the bookmark.
var errStaleBookmark = errors.New("the outbox's saved polling position is out of date")

// tableStart returns a bookmark that skips nothing. In its snapshot, all transactions are finished.
func tableStart() bookmark {
	return bookmark{floor: math.MinInt64, snapshot: "9223372036854775807:9223372036854775807:"}
}

func (b bookmark) args() []any {
	return []any{b.epoch, b.sequenceValue, b.floor, b.snapshot}
}

// bookmarker keeps the [bookmark] for one table. It's safe for concurrent use, since an older
// bookmark that replaces a newer one only makes the next poll read more rows.
type bookmarker struct {
	// rangeQuery and peekQuery take a bookmark's fields as their arguments.
	rangeQuery string
	peekQuery  string

	// startSubquery takes a bookmark's fields as $4 to $7.
	startSubquery string

	// current is nil until the first poll, and after a failed transaction.
	current atomic.Pointer[bookmark]
}

// Together, these conditions match the messages whose transactions were unfinished in {snapshot}.
// The upper limit leaves out a backlog that was restored from a server with higher transaction IDs.
const (
	pgWasRunning = `transaction_id = any (array(select pg_snapshot_xip({snapshot})))`
	pgIsNewer    = `transaction_id >= pg_snapshot_xmax({snapshot})
		and transaction_id < pg_snapshot_xmax(pg_current_snapshot())`
)

// pgServerQuery selects what a [bookmark] is checked against.
const pgServerQuery = `select {epoch} as epoch, {sequenceValue} as sequence_value`

// pgStartQuery uses a [bookmark] to select an offset below which its statement can see no message.
// Adding zero keeps the planner from finding a minimum through the index of offsets, which would
// read the deleted rows.
const pgStartQuery = `select case when epoch = {savedEpoch} and sequence_value >= {savedSequenceValue} then least({floor},
			(select min("offset" + 0) from {table} where ` + pgWasRunning + `),
			(select min("offset" + 0) from {table} where ` + pgIsNewer + `))
		else '-9223372036854775808' end from server`

const pgStartSubquery = `(with server as (` + pgServerQuery + `)
		` + pgStartQuery + `)`

// pgRangeQuery selects the [OffsetRange] and the fields of a new [bookmark]. Its arguments are the
// epoch, sequenceValue, floor and snapshot of the previous one.
const pgRangeQuery = `with server as materialized (
		` + pgServerQuery + `
	), start as (
		` + pgStartQuery + `
	), first as materialized (
		select "offset" from {table} where "offset" >= (table start) order by "offset" limit 1
	)
	select (table first),
		(select "offset" from {table} where "offset" >= (table first) order by "offset" desc limit 1),
		coalesce(epoch, 0), sequence_value, pg_current_snapshot()::text
	from server`

// pgBookmarkPeek computes a peek's result. It takes the same arguments as pgRangeQuery.
//
// A peek runs without the outbox's planner settings, so each subquery is ordered by the index that
// it should use. The first branch never runs, and disappears once the planner knows $1. It only
// makes a generic plan look too expensive, so that the server plans every peek afresh even if the
// driver prepares it. See [postgreSQL.Peek] for why that matters. A session that forces generic
// plans has to poll in a transaction instead.
const pgBookmarkPeek = `case
	when $1::bigint is null then (select count(*)::int from generate_series(1, 1000000))
	when current_setting('plan_cache_mode') = 'force_generic_plan' then {stale}
	when {epoch} is distinct from $1::bigint or {sequenceValue} < $2::bigint then {stale}
	when coalesce(
		(select "offset" from {table} where "offset" >= cast($3 as bigint) order by "offset" limit 1),
		(select "offset" from {table} where ` + pgWasRunning + ` order by transaction_id limit 1),
		(select "offset" from {table} where ` + pgIsNewer + ` order by transaction_id limit 1)
	) is not null then {hasMessages}
	when {sequenceValue} - {maxLag} >= cast($3 as bigint) then {stale}
	else 0 end`

func newBookmarker(table, epoch, sequenceValue string) *bookmarker {
	// The bookmark's fields are four consecutive parameters of the statement.
	expand := func(statement string, firstParam int) string {
		return tables.Placeholders{
			"table":              table,
			"epoch":              epoch,
			"sequenceValue":      sequenceValue,
			"savedEpoch":         fmt.Sprintf("$%d::bigint", firstParam),
			"savedSequenceValue": fmt.Sprintf("$%d::bigint", firstParam+1),
			"floor":              fmt.Sprintf("cast($%d as bigint)", firstParam+2),
			"snapshot":           fmt.Sprintf("$%d::text::pg_snapshot", firstParam+3),
			"maxLag":             strconv.Itoa(maxBookmarkLag),
			"hasMessages":        strconv.Itoa(pgPeekHasMessages),
			"stale":              strconv.Itoa(pgPeekStaleBookmark),
		}.Expand(statement)
	}

	return &bookmarker{
		rangeQuery:    expand(pgRangeQuery, 1),
		peekQuery:     expand(pgPeekQuery(pgBookmarkPeek), 1),
		startSubquery: expand(pgStartSubquery, 4),
	}
}

// advance returns the range of the waiting messages and moves the bookmark up to them. It must run
// in one of the outbox's own transactions, whose settings make the planner use the indexes.
func (b *bookmarker) advance(ctx context.Context, q Querier) (OffsetRange, error) {
	startedAt := time.Now()
	previous := tableStart()
	if current := b.current.Load(); current != nil && startedAt.Before(current.fullScanAt) {
		previous = *current
	}

	var waiting OffsetRange
	next := bookmark{fullScanAt: previous.fullScanAt}
	row := q.QueryRowContext(ctx, b.rangeQuery, previous.args()...)
	if err := row.Scan(&waiting.First, &waiting.Last, &next.epoch, &next.sequenceValue, &next.snapshot); err != nil {
		return OffsetRange{}, err
	}

	next.floor = next.sequenceValue + 1
	if !waiting.IsEmpty() {
		next.floor = min(next.floor, waiting.First.Int64)
	}

	if next.fullScanAt.IsZero() {
		interval := max(fullScanSpacing*time.Since(startedAt), minFullScanInterval)
		next.fullScanAt = startedAt.Add(min(interval, maxFullScanInterval))
	}

	b.current.Store(&next)
	return waiting, nil
}

// forget makes the next poll read the whole table.
func (b *bookmarker) forget() {
	b.current.Store(nil)
}

// errNoBookmarks means that a table doesn't meet the conditions of pgBookmarkSupportQuery.
var errNoBookmarks = errors.New("the outbox can't save a polling position for this table")

// pgBookmarkSupportQuery returns the names of the primary key and the sequence of table $1 as
// string literals, and the server's major version.
//
// It returns no row if the user has partitioned the table or changed its primary key, or if the
// role can't read the whole table and its sequence. It also returns none on Citus, where rows can
// become visible later than the coordinator's snapshot suggests.
const pgBookmarkSupportQuery = `select quote_literal(format('%s.%I', relnamespace::regnamespace, relname)),
		quote_literal(sequence), current_setting('server_version_num')::int / 10000
	from pg_index
	join pg_class on pg_class.oid = indexrelid and relkind = 'i'
	join pg_attribute on attrelid = indrelid and attnum = indkey[0]
	cross join pg_get_serial_sequence($1, 'offset') sequence
	where indrelid = to_regclass($1) and indisprimary and attname = 'transaction_id' and atttypid = 'xid8'::regtype
		and has_sequence_privilege(sequence, 'usage, select') and has_table_privilege(indrelid, 'select')
		and to_regclass('pg_dist_partition') is null`

// openBookmarker returns a [bookmarker] for the table, or errNoBookmarks.
func openBookmarker(ctx context.Context, db *sql.DB, table string) (*bookmarker, error) {
	var primaryKey, sequence string
	var version int
	err := db.QueryRowContext(ctx, pgBookmarkSupportQuery, table).Scan(&primaryKey, &sequence, &version)
	if errors.Is(err, sql.ErrNoRows) {
		return nil, errNoBookmarks
	}
	if err != nil {
		return nil, err
	}

	epoch := epochExpression(primaryKey, version)
	sequenceValue := fmt.Sprintf("coalesce(pg_sequence_last_value(to_regclass(%s)), 0)", sequence)

	// A provider may have disabled one of the functions, which mustn't stop the outbox.
	hasEpoch, err := execAffected(ctx, db, fmt.Sprintf("select %s where %s is not null", sequenceValue, epoch))
	if err != nil {
		return nil, err
	}
	if !hasEpoch {
		return nil, errNoBookmarks
	}

	return newBookmarker(table, epoch, sequenceValue), nil
}

// epochExpression returns SQL for a number that changes whenever a [bookmark] may have become
// wrong. It's a hash of three values:
//
//   - The server's start time, which changes with a failover or a physical restore.
//   - A sign of crash recovery, since a server keeps its start time if only one process crashes.
//   - The file of the table's primary key, which changes if the table is truncated, or if the table
//     or its database is replaced. pg_restore creates the key after it has loaded the rows. Until
//     then, the epoch is NULL, which matches no bookmark.
func epochExpression(primaryKey string, version int) string {
	// Crash recovery resets the statistics, but reading them is slow before PostgreSQL 15. Recovery
	// also ends with a checkpoint, and the regular checkpoints only cost a full scan each.
	lastRecovery := "extract(epoch from pg_stat_get_bgwriter_stat_reset_time())"
	if version < 15 {
		lastRecovery = "(pg_control_checkpoint()).checkpoint_lsn"
	}

	return fmt.Sprintf(`hashtextextended(extract(epoch from pg_postmaster_start_time())::text
		|| ' ' || %s::text || ' ' || pg_relation_filepath(to_regclass(%s)), 0)`, lastRecovery, primaryKey)
}
