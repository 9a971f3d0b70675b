package claims

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// shardedProduce replaces [Statements.Produce] for tables with a shard key, and takes the same
// arguments.
const shardedProduce = `insert into {schema}idempotency_produced_message (shard_key, subscriber_id, event_id, position, uuid, metadata, payload)
		select shard_key, $1, $2, $3, $4, $5, $6 from {schema}idempotency_claim
		where {onShard}subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
		on duplicate key update uuid = values(uuid), metadata = values(metadata), payload = values(payload)`

// vitess is the [dialect] for MySQL behind vtgate. It guards against two ways in which vtgate could
// separate a claim from the handler's writes.
//
// First, vtgate commits shards and keyspaces one at a time by default, so the claim could commit
// alone. The transaction is therefore restricted to a single shard.
//
// Second, vtgate rolls back after many kinds of error, which a handler may swallow. Autocommit is
// therefore turned off, so that the handler's later statements go into a new transaction, which
// [Claimed.Verify] keeps from committing.
type vitess struct {
	mySQL

	server tables.Vitess
}

func (d vitess) placeholders() tables.Placeholders {
	return tables.Placeholders{
		// Tablets end abandoned transactions themselves, so sessions never need PrepareSession. The
		// only setup that one may need is a reset to the pool's isolation level.
		"sessionNeedsSetup": "@@transaction_isolation <> '" + d.server.Level + "'",
		"rollback":          "rollback;\n" + tables.StreamResults,
	}
}

func (d vitess) statements(fill tables.Filler) Statements {
	s := d.mySQL.statements(fill)

	// This is a locking read because a plain one would establish the handler's snapshot. There's no
	// point in waiting: if another transaction has the lock, this one has lost the claim. CONCAT
	// returns the time as text, for comparison with [Claimed.Mark].
	s.proof = fill(`select concat(claimed_at) from {schema}idempotency_claim where {onShard}subscriber_id = $1 and event_id = $2 limit 1 for update nowait`, "onShard")
	return s
}

func (d vitess) beginWithClaim(
	ctx context.Context, conn tables.Conn, query string, args []any, level sql.IsolationLevel,
) (Claimed, error) {
	query = "set autocommit = 0, transaction_mode = 'single';\n" + query
	if level != sql.LevelDefault {
		query = "set session transaction" + isolationClause(level) + ";\n" + query
	}

	result, err := execMySQLClaim(ctx, conn, query, args)
	if err != nil {
		return Claimed{}, err
	}

	// On vtgate, the isolation level of any earlier BeginTx on the pool stays in the session. If
	// this transaction inherited one, reset the session and start over.
	hasInheritedLevel := result.sessionNeedsSetup && level == sql.LevelDefault
	if hasInheritedLevel {
		reset := "rollback;\n" + d.server.Reset + ";\n" + d.server.ResetLevel + ";\n"
		result, err = execMySQLClaim(ctx, conn, reset+query, args)
		if err != nil {
			return Claimed{}, err
		}
	}
	return result.claimed(), nil
}

// Check implements [dialect]. If the handler has read from a second shard without writing to it,
// this is the first statement that vtgate rejects.
func (vitess) Check(ctx context.Context, conn *sql.Conn, _ string) error {
	_, err := conn.ExecContext(ctx, "release savepoint idempotency_claim")
	return translateSavepointError(sqlstate.Explain(err))
}

// Commit implements [dialect].
func (vitess) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [dialect]. On Vitess it's called only after a failed COMMIT, by which time
// vtgate has dropped the transaction. Before the commit, the store uses [Claimed.Verify] instead.
func (vitess) IsGone(context.Context, *sql.Conn) bool {
	return true
}

// Verify returns an error if Vitess has rolled back the claim. The only way to tell is to read the
// row back, because vtgate accepts COMMIT without a transaction and RELEASE SAVEPOINT in an empty
// one. On other databases, Verify does nothing.
func (c Claimed) Verify(ctx context.Context, conn tables.Conn) error {
	if c.proofQuery == "" {
		return nil
	}

	var mark string
	err := conn.Scan(ctx, c.proofQuery, c.proofArgs, &mark)
	if errors.Is(err, sql.ErrNoRows) {
		return tables.ErrClaimLost
	}
	if err != nil {
		return err
	}

	if mark != c.Mark {
		// Another transaction has claimed the event since the rollback.
		return tables.ErrClaimLost
	}
	return nil
}
