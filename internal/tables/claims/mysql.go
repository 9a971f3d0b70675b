package claims

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// mySQLTimeLayout is the text format of a DATETIME(6).
const mySQLTimeLayout = "2006-01-02 15:04:05.000000"

// mySQLWaitTimeout is the wait_timeout, in seconds, that [Statements.PrepareSession] sets. By
// default, the server takes eight hours to end the transaction of a host that has disappeared. Half
// an hour matches the time after which RabbitMQ takes back an unacked message.
const mySQLWaitTimeout = "1800"

// mySQL is the [dialect] for MySQL and MariaDB. It recognizes a claim's transaction by a savepoint,
// which is created with the claim and disappears when the transaction ends.
type mySQL struct {
	tables.MySQL
}

func (mySQL) placeholders() tables.Placeholders {
	return tables.Placeholders{
		"sessionNeedsSetup": "@@wait_timeout > " + mySQLWaitTimeout,

		// The options override completion_type, with which a handler can make a plain ROLLBACK
		// begin another transaction.
		"rollback": "rollback and no chain no release",
	}
}

const (
	// mySQLKeyList has a row for each key in the [tables.KeyList] $1. The row of NULLs only names
	// the columns, and matches nothing.
	mySQLKeyList = `(select null as subscriber, null as event union all $1)`

	// mySQLAllRows overrides any sql_select_limit that a handler has set.
	mySQLAllRows = `limit 1000000`
)

// statements implements [dialect]. Times are stored in UTC and returned as strings, using CONCAT,
// because the way that drivers parse times depends on their options. The final 0 in Record and
// records says that there are no synchronous standbys to wait for.
//
// Any names after a statement are placeholders that it must contain; see [tables.Filler].
func (mySQL) statements(fill tables.Filler) Statements {
	return Statements{
		// READ WRITE is needed because a handler may have left the session read-only.
		Claim: fill(`start transaction read write;
			savepoint idempotency_claim;
			insert into {schema}idempotency_claim ({shardColumn}subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
			values ({shardValue}$1, $2, $3, $4, $5, `+mySQLClaimedAt+`)`,
			"shardColumn", "shardValue", "sessionNeedsSetup"),

		PrepareSession: "set session wait_timeout = " + mySQLWaitTimeout,

		// The primary key already has the messages in order, and an ORDER BY would make the server
		// copy them to a temporary table.
		Record: fill(`{rollback};
			select concat(c.claimed_at), c.topic, c.fingerprint, c.ordering_key, p.uuid, p.metadata, p.payload, 0
			from {schema}idempotency_claim c
			left join {schema}idempotency_produced_message p force index (primary) on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
			{ifSharded and p.shard_key = c.shard_key }where {onShard c.}c.subscriber_id = $1 and c.event_id = $2 `+mySQLAllRows,
			"rollback", "ifSharded", "onShard"),
		RecordEndsTx: true,

		// $1 is a [tables.RowList] with a row for each claim.
		ClaimOthers: fill(`insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at) values $1`),

		records: fill(`select c.event_id, concat(c.claimed_at), c.topic, c.fingerprint, c.ordering_key, (
				select 1 from {schema}idempotency_produced_message p force index (primary)
				where p.subscriber_id = c.subscriber_id and p.event_id = c.event_id limit 1
			) is not null, 0
			from ` + mySQLKeyList + ` list
			straight_join {schema}idempotency_claim c force index (primary) where c.subscriber_id = subscriber and c.event_id = event ` + mySQLAllRows),

		// See [Statements.Produce] for the arguments. This is an upsert because the store inserts
		// the messages again if it turns out that the handler ended the transaction.
		Produce: fill(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, $3, p.uuid, p.metadata, p.payload
			from (select $4 as uuid, $5 as metadata, $6 as payload) p, {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
			on duplicate key update uuid = p.uuid, metadata = p.metadata, payload = p.payload`),
		produceSize: 1,

		// A DELETE waits for every locked row that it reads, and with a list of keys in the WHERE
		// clause, the server may scan the whole table even if an index is forced. The join makes it
		// look up each key instead. The table has no alias, because that would require a database
		// name in the connection string.
		//
		// On Vitess, each shard commits separately, so one that is down doesn't stop the others
		// from deleting their messages.
		deleteProduced: fill(`delete {ifSharded /*vt+ MULTI_SHARD_AUTOCOMMIT */ }{schema}idempotency_produced_message
			from `+mySQLKeyList+` published
			straight_join {schema}idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event`,
			"ifSharded"),
	}
}

func (d mySQL) beginWithClaim(
	ctx context.Context, conn tables.Conn, query string, args []any, level sql.IsolationLevel,
) (Claimed, error) {
	result, err := execMySQLClaim(ctx, conn, d.atLevel(level, query), args)
	if err != nil {
		return Claimed{}, err
	}

	claimed := result.claimed()
	claimed.IsNewSession = result.sessionNeedsSetup
	return claimed, nil
}

// atLevel sets the isolation level of the transaction that query begins.
func (d mySQL) atLevel(level sql.IsolationLevel, query string) string {
	if level == sql.LevelDefault {
		return query
	}
	return d.HideSet("set transaction" + isolationClause(level) + ";\n" + query)
}

// mySQLClaimResult is what [Statements.Claim] reports on MySQL and Vitess.
type mySQLClaimResult struct {
	claimedAt time.Time

	// sessionNeedsSetup is the value of the dialect's {sessionNeedsSetup} condition.
	sessionNeedsSetup bool
}

func (r mySQLClaimResult) claimed() Claimed {
	return Claimed{Mark: r.claimedAt.Format(mySQLTimeLayout), At: r.claimedAt}
}

// execMySQLClaim runs a query that ends with [Statements.Claim].
func execMySQLClaim(ctx context.Context, conn tables.Conn, query string, args []any) (mySQLClaimResult, error) {
	result, err := conn.ExecContext(ctx, query, args...)
	if err != nil {
		return mySQLClaimResult{}, err
	}

	id, err := result.LastInsertId()
	if err != nil {
		return mySQLClaimResult{}, err
	}

	// Any trigger on the table, such as a pause's, keeps the ID out of the response. The addition
	// keeps ProxySQL from answering with what it saw in that response.
	if id == 0 {
		if err := conn.Scan(ctx, "select 0 + last_insert_id() limit 1", nil, &id); err != nil {
			return mySQLClaimResult{}, err
		}
	}
	return decodeInsertID(id), nil
}

const (
	// mySQLEpoch is 1970-01-01, in the numeric form of a date.
	mySQLEpoch = `19700101`

	// mySQLSessionMicros is the Unix time in microseconds, by the session's clock.
	mySQLSessionMicros = `timestampdiff(microsecond, ` + mySQLEpoch + `, utc_timestamp(6))`

	// mySQLClockCorrection is how far the session's clock is behind. A handler may have set that
	// clock, but SYSDATE ignores it.
	mySQLClockCorrection = `timestampdiff(microsecond, now(6), sysdate(6))`

	// mySQLInsertID packs the time and a flag into one integer for [decodeInsertID]. A pause's trigger
	// refuses a factor of 2, which marks the previous release.
	mySQLInsertID = `4 * (` + mySQLSessionMicros + ` + ` + mySQLClockCorrection + `) + ({sessionNeedsSetup})`

	// mySQLClaimedAt evaluates to the current time, and reports it to the client as a side effect.
	//
	// MySQL has no RETURNING, but its response to every INSERT includes an ID that the statement
	// can set. Using that takes a third less time than following up with a SELECT. LAST_INSERT_ID
	// returns its argument, so dividing the result gives the time back.
	mySQLClaimedAt = `cast(` + mySQLEpoch + ` as datetime(6)) + interval last_insert_id(
				` + mySQLInsertID + `
			) div 4 microsecond`
)

// decodeInsertID unpacks [mySQLInsertID]: the lowest bit says whether the session needs setup, the
// next is unused, and the rest is the time.
func decodeInsertID(id int64) mySQLClaimResult {
	return mySQLClaimResult{
		claimedAt:         time.UnixMicro(id / 4).UTC(),
		sessionNeedsSetup: id%2 == 1,
	}
}

// insertClaims implements [dialect]. A single duplicate fails the whole statement.
func (mySQL) insertClaims(
	ctx context.Context, conn tables.Conn, query string, others []idempotency.Claim, mark string,
) (int64, error) {
	rows := make(tables.RowList, len(others))
	for i, claim := range others {
		rows[i] = append(Args(claim), mark)
	}
	return tables.Affected(conn.ExecContext(ctx, query, rows))
}

// Check implements [dialect]. It leaves the check to Commit, which saves a round trip.
func (mySQL) Check(context.Context, *sql.Conn, string) error {
	return nil
}

// Commit implements [dialect]. Releasing the savepoint fails if the handler has ended the
// transaction, which statements such as CREATE TABLE do implicitly. The COMMIT's options override
// completion_type, which a handler may have set to begin another transaction.
func (d mySQL) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := d.On(conn).ExecContext(ctx, "release savepoint idempotency_claim;\ncommit and no chain no release")
	return translateSavepointError(err)
}

// translateSavepointError translates a missing savepoint to [handlertx.ErrEnded], and returns other
// errors unchanged.
func translateSavepointError(err error) error {
	if number, _ := drivers.MySQLCode(err); number == sqlstate.NoSavepoint {
		return handlertx.ErrEnded
	}
	return err
}

// IsGone implements [dialect]. A deadlock always rolls back the whole transaction, but whether a
// lock timeout does depends on a server setting, so IsGone asks the server.
func (mySQL) IsGone(ctx context.Context, conn *sql.Conn) bool {
	// This statement succeeds only outside a transaction.
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "set transaction read write")
	return err == nil
}
