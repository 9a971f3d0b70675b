package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
)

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
