package claims

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// sqlite is the [dialect] for SQLite. It recognizes a claim's transaction by the savepoint that
// [tables.SQLite.Begin] creates. Transactions are always serializable, so it ignores isolation
// levels.
type sqlite struct {
	tables.SQLite
}

func (sqlite) placeholders() tables.Placeholders {
	return nil
}

const (
	// sqliteHasMessages is true if claim c has stored messages.
	sqliteHasMessages = `exists (select 1 from main.idempotency_produced_message p where p.subscriber_id = c.subscriber_id and p.event_id = c.event_id)`

	// sqliteMessage is a row with the one message that [Statements.Produce] inserts.
	sqliteMessage = `(select 1 as n, $4 as uuid, cast($5 as blob) as metadata, cast($6 as blob) as payload) p`
)

// statements implements [dialect]. The final false in Claim says that the session needs no setup,
// and the final 0 in Record and records that there are no synchronous standbys to wait for.
func (sqlite) statements(tables.Filler) Statements {
	return Statements{
		Claim: `insert into main.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key) values ($1, $2, $3, $4, $5)
			on conflict (subscriber_id, event_id) do nothing returning claimed_at, false`,

		ClaimOthers: `insert into main.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
			values ($1, $2, $3, $4, $5, $6)
			on conflict (subscriber_id, event_id) do nothing`,

		records: `select c.event_id, c.claimed_at, c.topic, cast(c.fingerprint as blob), cast(c.ordering_key as blob),
				` + sqliteHasMessages + `, 0
			from json_each($1) cross join main.idempotency_claim c
			where c.subscriber_id = json_extract(value, '$[0]') and c.event_id = json_extract(value, '$[1]')`,

		Record: `select c.claimed_at, c.topic, cast(c.fingerprint as blob), cast(c.ordering_key as blob), p.uuid, cast(p.metadata as blob), cast(p.payload as blob), 0
			from main.idempotency_claim c
			left join main.idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
			where c.subscriber_id = $1 and c.event_id = $2 order by p.position`,

		Produce: `insert into main.idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
			from ` + sqliteMessage + `, main.idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = $7`,
		produceSize: 1,

		deleteProduced: `delete from main.idempotency_produced_message where (subscriber_id, event_id) in (
				select json_extract(value, '$[0]'), json_extract(value, '$[1]') from json_each($1))`,
	}
}

func (sqlite) readLevels(_ context.Context, _ *sql.DB, named map[string]sql.IsolationLevel) (*handlertx.Levels, error) {
	return &handlertx.Levels{Syntax: sqltext.SQLite, Default: sql.LevelSerializable, Named: named}, nil
}

func (d sqlite) beginWithClaim(
	ctx context.Context, conn tables.Conn, query string, args []any, _ sql.IsolationLevel,
) (Claimed, error) {
	if err := d.Begin(ctx, conn.Conn); err != nil {
		return Claimed{}, err
	}
	return scanClaim(ctx, conn, query, args)
}

// insertClaims implements [dialect]. It runs one statement per claim, which is cheap without a
// network, and stops at the first duplicate or error.
func (sqlite) insertClaims(
	ctx context.Context, conn tables.Conn, query string, others []idempotency.Claim, mark string,
) (int64, error) {
	var inserted int64
	for _, claim := range others {
		args := append(Args(claim), mark)

		rows, err := tables.Affected(conn.ExecContext(ctx, query, args...))
		if err != nil {
			return inserted, err
		}
		if rows == 0 {
			break
		}
		inserted++
	}
	return inserted, nil
}

// Check implements [dialect]. Releasing the savepoint fails if the claim's transaction has ended.
func (sqlite) Check(ctx context.Context, conn *sql.Conn, _ string) error {
	const renewSavepoint = "release " + tables.SQLiteSavepoint + "; savepoint " + tables.SQLiteSavepoint

	_, err := conn.ExecContext(ctx, renewSavepoint)
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return handlertx.ErrEnded
	}
	return err
}

// Commit implements [dialect].
func (sqlite) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [dialect]. SQLite rolls back the whole transaction after some errors, such as a
// full disk, a conflict in INSERT OR ROLLBACK, or a context that is canceled during a write.
func (sqlite) IsGone(ctx context.Context, conn *sql.Conn) bool {
	// This statement succeeds only outside a transaction. The store's rollback ends the one that it
	// begins.
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "begin")
	return err == nil
}
