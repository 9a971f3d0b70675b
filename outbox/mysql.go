package outbox

import (
	"context"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// mySQL is the [dialect] on MySQL and MariaDB. Its statements have no arguments, because drivers convert texts to a character set that
// a handler may have changed.
type mySQL struct {
	// schema is quoted and ends with a dot.
	schema string
	// table includes the schema.
	table string
	// maxLength bounds a statement, because the server closes the connection if it gets a longer one.
	maxLength int
}

func openMySQL(ctx context.Context, db *sql.DB, c config) (_ dialect, table string, _ error) {
	m, err := findMySQL(ctx, db, c)
	if err == nil && m.maxLength == 0 {
		err = migrations.MissingOutbox(m.table)
	}
	if err != nil {
		return nil, "", err
	}
	v, err := findVitess(ctx, db, m)
	if v != nil {
		return v, m.table, err
	}
	return m, m.table, err
}

// findMySQL returns maxLength only if the last statement of the migration was executed.
func findMySQL(ctx context.Context, db *sql.DB, c config) (m mySQL, err error) {
	if m.schema, err = migrations.MySQLSchema(ctx, db, c.schema); err != nil {
		return m, err
	}
	m.table = m.schema + c.set.Table
	// A packet also needs room for the byte of the command.
	err = db.QueryRowContext(ctx, m.text("select @@max_allowed_packet - 2 from {table}_lease")).Scan(&m.maxLength)
	if number, _ := drivers.MySQLCode(err); number == sqlstate.NoTable || number == sqlstate.NoDatabase || errors.Is(err, sql.ErrNoRows) {
		err = nil
	} else if number == unknownError && strings.HasSuffix(err.Error(), "_lease not found") {
		err = fmt.Errorf("%w: %w; add it and %s to the VSchema", idempotency.ErrSetup, err, c.set.Table)
	}
	return m, err
}

// text returns a statement on the tables.
func (m mySQL) text(statement string, args ...any) string {
	return strings.ReplaceAll(fmt.Sprintf(statement, args...), "{table}", m.table)
}

func (m mySQL) insert(ctx context.Context, tx any, envelopes [][]byte) (place, error) {
	handlers, err := m.insertWith(ctx, tx, envelopes, "", "")
	if err != nil {
		return place{}, err
	}
	return m.locate(ctx, handlers)
}

// insertWith can fill a further column. Its name and its value begin with a comma.
func (m mySQL) insertWith(ctx context.Context, tx any, envelopes [][]byte, column, value string) (*sql.Tx, error) {
	handlers, ok := tx.(*sql.Tx)
	if !ok {
		return nil, fmt.Errorf("%w; want a *sql.Tx on MySQL, not a %T", idempotency.ErrNoTx, tx)
	}
	rows := make([]string, len(envelopes))
	for i, envelope := range envelopes {
		rows[i] = "(utc_timestamp(6), from_base64(_binary'" + base64.StdEncoding.EncodeToString(envelope) + "')" + value + ")"
	}
	query := m.text("insert into {table} (created_at, envelope%s) values %s", column, strings.Join(rows, ", "))
	if len(query) > m.maxLength {
		return nil, refusal{errors.New("the message takes more than half of max_allowed_packet of the server; raise it")}
	}
	return handlers, execute(ctx, handlers, query)
}

// locate needs a statement of its own. MySQL has no RETURNING, and a condition in the insert could be false on a replica.
func (mySQL) locate(ctx context.Context, on querier) (place, error) {
	var host, port, id string
	err := on.QueryRowContext(ctx, "select @@hostname, @@port, @@server_id limit 1").Scan(&host, &port, &id)
	return place{server: host + ":" + port + "/" + id}, err
}

func (m mySQL) rehearse(ctx context.Context, tx *sql.Tx) error {
	if _, err := m.take(ctx, tx); err != nil {
		return err
	}
	if err := m.setLease(ctx, tx, 0, 0); err != nil {
		return err
	}
	return execute(ctx, tx, m.text("delete from {table} where id = 0"))
}

// begin overrides settings of the session. Otherwise, a locked table would stop Forward without an error, and so would the locks of an
// instance whose host has vanished. With safe updates, MariaDB refuses the join of delete. Handlers get the old settings back.
func (mySQL) begin(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, `set @idempotency_lock_wait = @@lock_wait_timeout, @idempotency_wait = @@wait_timeout, @idempotency_safe = @@sql_safe_updates,
			lock_wait_timeout = 5, wait_timeout = 10, sql_safe_updates = 0, timestamp = default`,
		"set transaction isolation level read committed", "start transaction")
}

const restoreSession = "set lock_wait_timeout = @idempotency_lock_wait, wait_timeout = @idempotency_wait, sql_safe_updates = @idempotency_safe"

// commit begins no other transaction, whatever completion_type is.
func (mySQL) commit(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, "commit and no chain no release", restoreSession)
}

func (mySQL) rollback(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, "rollback and no chain no release", restoreSession)
}

// peek ends the transaction that its query begins in a session without autocommit. Its snapshot would hide all later messages.
func (m mySQL) peek(ctx context.Context, conn *sql.Conn) (bool, error) {
	var (
		first         sql.NullInt64
		hasAutocommit bool
		readOnly      string
	)
	err := conn.QueryRowContext(ctx, m.text("select min(id), @@autocommit, @@read_only from {table} limit 1")).Scan(&first, &hasAutocommit, &readOnly)
	if !hasAutocommit {
		err = errors.Join(err, execute(ctx, conn, "rollback and no chain no release"))
	}
	if err == nil && readOnly != "0" && readOnly != "OFF" {
		err = errReplica
	}
	return first.Valid, err
}

func (m mySQL) first(ctx context.Context, on querier) (first sql.NullInt64, err error) {
	err = on.QueryRowContext(ctx, m.text("select min(id) from {table}")).Scan(&first)
	return first, err
}

func (m mySQL) take(ctx context.Context, on querier) ([]stored, error) {
	var isFree bool
	err := on.QueryRowContext(ctx, m.text("select held_until <= utc_timestamp(6) from {table}_lease for update")).Scan(&isFree)
	if err != nil || !isFree {
		return nil, err
	}
	next, err := m.list(ctx, on, 0, math.MaxInt64, maxMessages)
	ids := fit(next, maxMessages, maxBytes)
	if err != nil || len(ids) == 0 {
		return nil, err
	}
	err = execute(ctx, on, m.text("update {table}_lease set message_id = %d, held_until = utc_timestamp(6) + interval %d second where id = 1",
		ids[0], lease/time.Second))
	if err != nil {
		return nil, err
	}
	return m.load(ctx, on, ids)
}

func (m mySQL) last(ctx context.Context, on querier) (int64, error) {
	var last sql.NullInt64
	err := on.QueryRowContext(ctx, m.text("select max(id) from {table}")).Scan(&last)
	return last.Int64, err
}

func (m mySQL) list(ctx context.Context, on querier, after, last int64, limit int) ([]entry, error) {
	return readEntries(on.QueryContext(ctx, m.text("select id, size from {table} where id > %d and id <= %d order by id limit %d", after, last, limit)))
}

// load has a limit, which overrides sql_select_limit of the session.
func (m mySQL) load(ctx context.Context, on querier, ids []int64) ([]stored, error) {
	return readStored(on.QueryContext(ctx, m.text("select id, %s, envelope from {table} where id in (%s) order by id limit %d",
		outboxes.MySQLStamp, commas(ids), len(ids))))
}

func (m mySQL) hold(ctx context.Context, on querier, owner int64) (hasLease bool, err error) {
	err = execute(ctx, on, m.text(`update {table}_lease set held_until = utc_timestamp(6) + interval %d second, message_id = %d
		where id = 1 and (message_id = %[2]d or utc_timestamp(6) >= held_until)`, lease/time.Second, owner))
	if err == nil {
		err = on.QueryRowContext(ctx, m.text("select message_id = %d from {table}_lease where id = 1", owner)).Scan(&hasLease)
	}
	return hasLease, err
}

func (m mySQL) release(ctx context.Context, on querier, owner int64) error {
	return m.setLease(ctx, on, owner, 0)
}

func (m mySQL) setLease(ctx context.Context, on querier, first int64, d time.Duration) error {
	return execute(ctx, on, m.text("update {table}_lease set held_until = utc_timestamp(6) + interval %d second where id = 1 and message_id = %d",
		d/time.Second, first))
}

func (m mySQL) delete(ctx context.Context, on querier, published []rowID) error {
	ids := make([]string, len(published))
	for i, id := range published {
		ids[i] = fmt.Sprintf("select %d as id, %d as stamp", id.offset, id.stamp)
	}
	// With IN, the server may scan and lock the whole table, and wait for handlers that have not committed yet. An alias would
	// need a default database.
	err := execute(ctx, on, m.text("delete {table} from (%s) published straight_join {table} force index (primary) on {table}.id = published.id and %s = stamp",
		strings.Join(ids, " union all "), outboxes.MySQLStamp))
	if err != nil {
		return err
	}
	return m.setLease(ctx, on, published[0].offset, 0)
}

func (m mySQL) backlog(ctx context.Context, on querier) (messages int, seconds float64, err error) {
	err = on.QueryRowContext(ctx, m.text("select count(*), coalesce(timestampdiff(second, min(created_at), utc_timestamp(6)), 0) from {table}")).
		Scan(&messages, &seconds)
	return messages, seconds, err
}
