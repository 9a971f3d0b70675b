package outbox

import (
	"context"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// mySQL is the [dialect] for MySQL and MariaDB.
//
// It formats values into its statements instead of passing them as arguments, because drivers
// convert strings to the session's character set, which a handler may have changed. Every such
// value is a number or is encoded as base64 or hex, so none needs escaping.
//
// An explicit LIMIT overrides the session's sql_select_limit. Queries that return several rows need
// one, while a single row is only affected if that setting is zero.
type mySQL struct {
	serverPool

	// schema is the quoted name of the database, followed by a dot.
	schema string

	// table is the schema-qualified name of the outbox table.
	table string

	// maxStatementBytes is the length of the longest statement that the server accepts. A longer
	// one makes it close the connection.
	maxStatementBytes int

	// server sends several statements in one round trip, if the connection allows it.
	server tables.MySQL

	// storeLocations maps a handlertx.StoreID to its [storeLocation].
	storeLocations *sync.Map
}

func openMySQL(ctx context.Context, db *sql.DB, cfg tableConfig) (dialect, error) {
	m, isMigrated, err := inspectMySQL(ctx, db, cfg)
	if err != nil {
		return nil, err
	}
	if !isMigrated {
		return nil, migrations.MissingOutboxError(m.table)
	}

	v, isVitess, err := detectVitess(ctx, m)
	if err != nil {
		return nil, err
	}
	if isVitess {
		return v, nil
	}

	m.server, err = tables.ProbeMySQL(ctx, db, m.maxStatementBytes)
	if err != nil {
		return nil, err
	}
	return m, nil
}

// inspectMySQL resolves the table's name and, if the outbox has been fully migrated, reads the
// server's statement limit.
func inspectMySQL(ctx context.Context, db *sql.DB, cfg tableConfig) (m mySQL, isMigrated bool, err error) {
	schema, err := migrations.MySQLSchema(ctx, db, cfg.schema)
	if err != nil {
		return mySQL{}, false, err
	}
	m = mySQL{
		serverPool:     serverPool{db: db},
		schema:         schema,
		table:          schema + cfg.migrationSet.Table,
		storeLocations: new(sync.Map),
	}

	// The query returns a row only once the migration's last statement has filled the lease table.
	// The subtraction leaves room in the packet for the command byte.
	query := m.expand("select @@max_allowed_packet - 2 from {table}_lease")
	err = db.QueryRowContext(ctx, query).Scan(&m.maxStatementBytes)

	code, _ := drivers.MySQLCode(err)
	switch {
	case code == sqlstate.NoTable, code == sqlstate.NoDatabase, errors.Is(err, sql.ErrNoRows):
		return m, false, nil
	case isLeaseMissingFromVSchema(err):
		err = fmt.Errorf("%w: %w; add %s and its lease table to the VSchema (see docs/guides/vitess.md#outbox-on-vitess)",
			idempotency.ErrSetup, err, cfg.migrationSet.Table)
		return mySQL{}, false, err
	case err != nil:
		return mySQL{}, false, err
	default:
		return m, true, nil
	}
}

func (m mySQL) tableName() string {
	return m.table
}

func (m mySQL) insert(ctx context.Context, tx any, envelopes [][]byte) (location, error) {
	sqlTx, err := asMySQLTx(tx)
	if err != nil {
		return location{}, err
	}

	if err := m.insertRows(ctx, sqlTx, envelopes, extraColumn{}); err != nil {
		return location{}, err
	}

	return m.locateInsert(ctx, sqlTx)
}

func asMySQLTx(tx any) (*sql.Tx, error) {
	sqlTx, ok := tx.(*sql.Tx)
	if !ok {
		return nil, fmt.Errorf("%w; the outbox needs a *sql.Tx on MySQL, got %T", idempotency.ErrNoTx, tx)
	}
	return sqlTx, nil
}

// extraColumn is an additional column that has the same value in every row of an INSERT. The zero
// value adds nothing. Only [vitess] needs one, for the shard key.
type extraColumn struct {
	name     string
	valueSQL string
}

func (m mySQL) insertRows(ctx context.Context, tx *sql.Tx, envelopes [][]byte, extra extraColumn) error {
	var columnSuffix, valueSuffix string
	if extra.name != "" {
		columnSuffix = ", " + extra.name
		valueSuffix = ", " + extra.valueSQL
	}

	rows := make([]string, len(envelopes))
	for i, envelope := range envelopes {
		rows[i] = "(utc_timestamp(6), " + mySQLBytes(envelope) + valueSuffix + ")"
	}

	query := m.expand("insert into {table} (created_at, envelope%s) values %s", columnSuffix, strings.Join(rows, ", "))
	return m.runInsert(ctx, tx, query)
}

// mySQLBytes returns an SQL expression for data.
func mySQLBytes(data []byte) string {
	return "from_base64(_binary'" + base64.StdEncoding.EncodeToString(data) + "')"
}

// runInsert runs an INSERT, unless it's too long for the server.
func (m mySQL) runInsert(ctx context.Context, q querier, query string) error {
	if len(query) > m.maxStatementBytes {
		return errTooLarge
	}

	return execute(ctx, q, query)
}

// checkPrivileges tries out the statements that forwarding needs, because the server checks some
// privileges only when a statement uses them. The caller must roll tx back.
func (m mySQL) checkPrivileges(ctx context.Context, tx querier) error {
	if _, err := m.takeBatch(ctx, tx); err != nil {
		return err
	}
	if err := m.releaseLease(ctx, tx, noOwner); err != nil {
		return err
	}

	// No message has this ID, so nothing is deleted.
	return execute(ctx, tx, m.expand("delete from {table} where id = 0"))
}

func (m mySQL) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	return peekOnMySQL(ctx, conn, m.table, "min(id)")
}

// peekOnMySQL reports whether a numeric aggregate over a table has a value other than NULL.
func peekOnMySQL(ctx context.Context, conn *sql.Conn, table, aggregate string) (bool, error) {
	var (
		value         sql.NullInt64
		hasAutocommit bool
		readOnly      string
	)
	//nolint:gosec // The aggregate is our own SQL, and the table's name is quoted.
	query := fmt.Sprintf("select %s, @@autocommit, @@read_only from %s limit 1", aggregate, table)
	err := conn.QueryRowContext(ctx, query).Scan(&value, &hasAutocommit, &readOnly)

	// Without autocommit, the query has begun a transaction whose snapshot would hide all later
	// messages. A failed query may have done so too.
	if !hasAutocommit {
		rollbackErr := execute(ctx, conn, mySQLRollback)
		err = errors.Join(err, rollbackErr)
	}
	if err != nil {
		return false, err
	}

	if tables.IsOn(readOnly) {
		return false, errReplica
	}
	return value.Valid, nil
}

func (m mySQL) firstOffset(ctx context.Context, q querier) (sql.NullInt64, error) {
	var first sql.NullInt64
	err := q.QueryRowContext(ctx, m.expand("select min(id) from {table}")).Scan(&first)
	return first, err
}

func (m mySQL) lastOffset(ctx context.Context, q querier) (int64, error) {
	var last sql.NullInt64
	err := q.QueryRowContext(ctx, m.expand("select max(id) from {table}")).Scan(&last)
	return last.Int64, err
}

func (m mySQL) list(ctx context.Context, q querier, after, last int64, limit int) ([]entry, error) {
	const query = "select id, %s, size from {table} where id > %d and id <= %d order by id limit %d"
	return queryEntries(ctx, q, m.expand(query, outboxes.MySQLStamp, after, last, limit))
}

func (m mySQL) load(ctx context.Context, q querier, offsets []int64) ([]storedMessage, error) {
	// The explicit limit overrides any sql_select_limit in the session.
	const query = "select id, %s, envelope from {table} where id in (%s) order by id limit %d"
	return queryMessages(ctx, q, m.expand(query, outboxes.MySQLStamp, joinInts(offsets), len(offsets)))
}

func (m mySQL) delete(ctx context.Context, q querier, published []rowID) error {
	// The join forces primary key lookups. With IN, the server may scan and lock the whole table,
	// and wait for handlers that haven't committed yet. The table has no alias because that would
	// require a default database.
	const query = `delete {table} from (%s) published straight_join {table} force index (primary) on {table}.id = published.id and %s = stamp`

	rows := make([]string, len(published))
	for i, id := range published {
		rows[i] = fmt.Sprintf("select %d as id, %d as stamp", id.offset, id.stamp)
	}

	statement := m.expand(query, strings.Join(rows, " union all "), outboxes.MySQLStamp)
	if err := execute(ctx, q, statement); err != nil {
		return err
	}

	// A batch's lease is held under its first offset. This doesn't affect a lease held under an
	// owner ID.
	return m.releaseLease(ctx, q, published[0].offset)
}

func (m mySQL) backlog(ctx context.Context, q querier) (backlogStats, error) {
	const query = "select count(*), coalesce(timestampdiff(second, min(created_at), utc_timestamp(6)), 0) from {table}"

	var stats backlogStats
	err := q.QueryRowContext(ctx, m.expand(query)).Scan(&stats.messages, &stats.ageSeconds)
	return stats, err
}

// expand formats a statement like fmt.Sprintf and replaces its {table} placeholders.
func (m mySQL) expand(format string, args ...any) string {
	return strings.ReplaceAll(fmt.Sprintf(format, args...), "{table}", m.table)
}
