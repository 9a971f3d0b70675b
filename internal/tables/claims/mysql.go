package claims

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type mySQL struct{ tables.MySQL }

func (mySQL) marks() tables.Marks {
	return tables.Marks{"isNewSession": "@@wait_timeout > 1800", "rollback": "rollback and no chain no release"}
}

// statements implements [dialect]. Times are UTC and returned as texts, because what drivers make of times depends on their options.
func (mySQL) statements(in tables.Filler) Statements {
	return Statements{
		// A handler may have left the session read-only. The savepoint ends with the transaction, so it marks the one that holds the
		// claim. The server returns an ID with each INSERT, which takes a third less time than a SELECT. This ID is twice the time of
		// the claim in microseconds, and odd if the session needs PrepareSession. A handler may have set the session's clock, which
		// SYSDATE ignores.
		Claim: in(`start transaction read write;
			savepoint idempotency_claim;
			insert into {schema}idempotency_claim ({shardColumn}subscriber_id, event_id, topic, fingerprint, claimed_at)
			values ({shardValue}$1, $2, $3, $4, cast(19700101 as datetime(6)) + interval last_insert_id(
				2 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + ({isNewSession})
			) div 2 microsecond)`, "shardColumn", "shardValue", "isNewSession"),

		// By default, the server waits for 8 hours until it ends the transaction of a host that has vanished. RabbitMQ takes a message
		// back after half an hour.
		PrepareSession: "set session wait_timeout = 1800",

		// The index has the messages in their order. With ORDER BY, the server would write them to a temporary table first. The limit
		// overrides sql_select_limit, which a handler may have set.
		RecordEndsTx: true,
		Record: in(`{rollback};
			select concat(c.claimed_at), c.topic, c.fingerprint, p.uuid, p.metadata, p.payload, 0
			from {schema}idempotency_claim c
			left join {schema}idempotency_produced_message p force index (primary) on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
			{ifSharded and p.shard_key = c.shard_key }where {onShard c.}c.subscriber_id = $1 and c.event_id = $2 limit 1000000`,
			"rollback", "ifSharded", "onShard"),

		ClaimOthers: in(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint, claimed_at) values $1`),
		records: in(`select c.event_id, concat(c.claimed_at), c.topic, c.fingerprint, (
				select 1 from {schema}idempotency_produced_message p force index (primary)
				where p.subscriber_id = c.subscriber_id and p.event_id = c.event_id limit 1
			) is not null, 0
			from (select null as subscriber, null as event union all $1) list
			straight_join {schema}idempotency_claim c force index (primary) where c.subscriber_id = subscriber and c.event_id = event limit 1000000`),

		// If the handler has ended the transaction, messages may be stored twice.
		Produce: in(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, $3, p.uuid, p.metadata, p.payload
			from (select $4 as uuid, $5 as metadata, $6 as payload) p, {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
			on duplicate key update uuid = p.uuid, metadata = p.metadata, payload = p.payload`),
		produceSize: 1,

		// A DELETE waits for each locked row that it reads. With a list in WHERE, the server may read the whole table, even if an index
		// is forced. So a join looks each key up. The table has no alias, which would need a database in the pool's address.
		// Each shard commits by itself, so one that is down does not keep the messages of the others.
		deleteProduced: in(`delete {ifSharded /*vt+ MULTI_SHARD_AUTOCOMMIT */ }{schema}idempotency_produced_message
			from (select null as subscriber, null as event union all $1) published
			straight_join {schema}idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event`, "ifSharded"),
	}
}

// beginWithClaim implements [dialect].
func (d mySQL) beginWithClaim(ctx context.Context, conn tables.Conn, text string, args []any, level sql.IsolationLevel) (c Claimed, err error) {
	if level != sql.LevelDefault {
		text = d.HideSet("set transaction" + isolation(level) + ";\n" + text)
	}
	result, err := conn.ExecContext(ctx, text, args...)
	if err != nil {
		return c, err
	}
	id, err := result.LastInsertId()
	c.At = time.UnixMicro(id / 2).UTC()
	return Claimed{Mark: c.At.Format("2006-01-02 15:04:05.000000"), At: c.At, IsNewSession: id%2 == 1}, err
}

// insertOthers implements [dialect]. A duplicate fails the whole statement.
func (mySQL) insertOthers(ctx context.Context, conn tables.Conn, text string, others []idempotency.Claim, mark string) (int64, error) {
	rows := make(tables.RowList, len(others))
	for i, c := range others {
		rows[i] = append(Args(c), mark)
	}
	return tables.Affected(conn.ExecContext(ctx, text, rows))
}

// Check implements [dialect]. Commit does the check, in the same round trip.
func (mySQL) Check(context.Context, *sql.Conn, string) error { return nil }

// Commit implements [dialect]. Statements such as CREATE TABLE end the transaction and its savepoint. A handler may have set
// completion_type, so that COMMIT and ROLLBACK would begin another transaction.
func (d mySQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := d.On(conn).ExecContext(ctx, "release savepoint idempotency_claim;\ncommit and no chain no release")
	return endedWithoutSavepoint(err)
}

func endedWithoutSavepoint(err error) error {
	if number, _ := drivers.MySQLCode(err); number == sqlstate.NoSavepoint {
		return handlertx.ErrEnded
	}
	return err
}

// IsGone implements [dialect]. A deadlock rolls back the whole transaction. After a lock timeout, a setting of the server
// decides.
func (mySQL) IsGone(ctx context.Context, conn *sql.Conn) bool {
	// This statement fails inside a transaction.
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "set transaction read write")
	return err == nil
}

// levels implements [dialect]. The name of the variable depends on the version. A role may not see the body of a function.
func (mySQL) levels(ctx context.Context, db *sql.DB, named map[string]sql.IsolationLevel) (*handlertx.Levels, error) {
	var variable, name string
	err := db.QueryRowContext(ctx, "show variables where variable_name in ('transaction_isolation', 'tx_isolation')").Scan(&variable, &name)
	levels := &handlertx.Levels{Syntax: sqltext.MySQL, Default: tables.ParseLevel(name), Named: named}
	// The search below reads the catalog of the whole server, and only the guess at Repeatable Read needs its result.
	if !levels.NeedsChoice() {
		return levels, err
	}
	routinesErr := db.QueryRowContext(ctx, `select
		exists (select 1 from information_schema.triggers where event_object_schema = database() and `+triggerReads+`) or
		exists (select 1 from information_schema.routines where routine_schema = database() and `+functionReads+`)`).Scan(&levels.RoutinesRead)
	levels.RoutinesRead = levels.RoutinesRead || routinesErr != nil ||
		addReaders(ctx, db, levels, ownViews) != nil || addReaders(ctx, db, levels, readingDatabases) != nil
	return levels, err
}

// A body may read if it has a query, calls a procedure, or calls a function of another database.
const (
	bodyReads     = " regexp 'select|call|[.][a-z0-9_`]+[(]'"
	triggerReads  = `lower(action_statement)` + bodyReads
	functionReads = `routine_type = 'FUNCTION' and lower(coalesce(routine_definition, 'select'))` + bodyReads
)

// A statement reaches the objects of another database only by that database's name. A view there may be named like an own table.
const (
	ownViews         = `select table_name from information_schema.views where table_schema = database()`
	readingDatabases = `select event_object_schema from information_schema.triggers where ` + triggerReads + `
		union all select routine_schema from information_schema.routines where ` + functionReads + `
		union all select table_schema from information_schema.views where table_schema not in ('mysql', 'sys', coalesce(database(), ''))`
)

func addReaders(ctx context.Context, db *sql.DB, levels *handlertx.Levels, query string) error {
	rows, err := db.QueryContext(ctx, query)
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()
	for rows.Next() {
		var name string
		if err := rows.Scan(&name); err != nil {
			return err
		}
		levels.AddReader(name)
	}
	return rows.Err()
}
