package claims

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

type vitess struct {
	mySQL
	server tables.Vitess
}

func (d vitess) marks() tables.Marks {
	return tables.Marks{
		// Tablets end abandoned transactions by themselves. But the level of any BeginTx on the pool stays in its session.
		"isNewSession": "@@transaction_isolation <> '" + d.server.Level + "'",
		"rollback":     "rollback;\n" + tables.StreamResults,
	}
}

// statements implements [dialect].
func (d vitess) statements(in tables.Filler) Statements {
	s := d.mySQL.statements(in)
	// A plain read would start the handler's snapshot. If another transaction has the lock, this one has lost the claim.
	s.proof = in(`select concat(claimed_at) from {schema}idempotency_claim where {onShard}subscriber_id = $1 and event_id = $2 limit 1 for update nowait`, "onShard")
	return s
}

// beginWithClaim implements [dialect]. By default, vtgate commits shards and keyspaces one by one, so a claim could commit alone.
// It also rolls back after many errors that a handler may hide. Without autocommit, later statements then begin another transaction,
// which [Claimed.Prove] keeps from committing.
func (d vitess) beginWithClaim(ctx context.Context, conn tables.Conn, text string, args []any, level sql.IsolationLevel) (Claimed, error) {
	text = "set autocommit = 0, transaction_mode = 'single';\n" + text
	if level != sql.LevelDefault {
		text = "set session transaction" + isolation(level) + ";\n" + text
	}
	c, err := d.mySQL.beginWithClaim(ctx, conn, text, args, sql.LevelDefault)
	if c.IsNewSession && level == sql.LevelDefault {
		c, err = d.mySQL.beginWithClaim(ctx, conn, "rollback;\n"+d.server.Reset+";\n"+d.server.ResetLevel+";\n"+text, args, sql.LevelDefault)
	}
	c.IsNewSession = false
	return c, err
}

// Check implements [dialect]. If the handler has only read a second shard, this is the first statement that vtgate refuses.
func (vitess) Check(ctx context.Context, conn *sql.Conn, _ string) error {
	_, err := conn.ExecContext(ctx, "release savepoint idempotency_claim")
	return endedWithoutSavepoint(sqlstate.Explain(err))
}

// Commit implements [dialect].
func (vitess) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [dialect]. It serves only after a failed COMMIT, when vtgate has forgotten the transaction. Before that,
// [Claimed.Prove] decides.
func (vitess) IsGone(context.Context, *sql.Conn) bool { return true }

// Prove returns an error if Vitess has rolled back the claim. Only the row shows that, because vtgate accepts COMMIT without a
// transaction, and RELEASE SAVEPOINT in an empty one. On other databases, Prove does nothing.
func (c Claimed) Prove(ctx context.Context, conn tables.Conn) error {
	if c.proof == "" {
		return nil
	}
	var mark string
	err := conn.Scan(ctx, c.proof, c.args, &mark)
	if errors.Is(err, sql.ErrNoRows) || err == nil && mark != c.Mark {
		return tables.ErrClaimLost
	}
	return err
}

// shardedProduce is [Statements.Produce] for tables with a shard key.
const shardedProduce = `insert into {schema}idempotency_produced_message (shard_key, subscriber_id, event_id, position, uuid, metadata, payload)
		select shard_key, $1, $2, $3, $4, $5, $6 from {schema}idempotency_claim
		where {onShard}subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
		on duplicate key update uuid = values(uuid), metadata = values(metadata), payload = values(payload)`
