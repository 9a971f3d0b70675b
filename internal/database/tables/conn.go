package tables

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/nested"
)

// Conn executes [Statements] on a connection. The statements of handlers go straight to the embedded [sql.Conn].
type Conn struct {
	*sql.Conn
	dialect Dialect
}

// On returns a connection for [Statements].
func (t *Tables) On(conn *sql.Conn) Conn { return Conn{conn, t.Dialect} }

// ExecContext executes a statement.
func (c Conn) ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error) {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.ExecContext(ctx, text, args...)
}

// QueryContext executes a query.
func (c Conn) QueryContext(ctx context.Context, text string, args ...any) (*sql.Rows, error) {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return nil, err
	}
	return c.Conn.QueryContext(ctx, text, args...)
}

// Scan executes a query and scans its first row.
func (c Conn) Scan(ctx context.Context, text string, args []any, to ...any) error {
	text, args, err := c.dialect.prepare(ctx, c.Conn, text, args)
	if err != nil {
		return err
	}
	return c.QueryRowContext(ctx, text, args...).Scan(to...)
}

// Claimed is what the database returns for a new claim, see [Statements].
type Claimed struct {
	Mark         string
	At           time.Time
	IsNewSession bool

	// These fields are the query of [Claimed.Prove].
	proof string
	args  []any
}

// InsertClaim begins a handler's transaction and executes [Statements.Claim]. It returns [sql.ErrNoRows] for a duplicate.
func (t *Tables) InsertClaim(ctx context.Context, conn Conn, c idempotency.Claim, isSerializable bool) (Claimed, error) {
	args := ClaimArgs(c)
	claimed, err := t.beginWithClaim(ctx, conn, t.Claim, args, isSerializable)
	claimed.proof, claimed.args = t.proof, args
	if t.IsDuplicate(err) {
		err = sql.ErrNoRows
	}
	return claimed, err
}

func scanClaim(ctx context.Context, conn Conn, text string, args []any) (c Claimed, err error) {
	err = conn.Scan(ctx, text, args, &c.Mark, Timestamp{&c.At}, &c.IsNewSession)
	return c, err
}

// Levels returns what chooses the isolation level of handlers' transactions.
func (t *Tables) Levels(ctx context.Context) (levels *nested.Levels, err error) {
	err = t.access(func(db *sql.DB) error {
		levels, err = t.levels(ctx, db)
		return err
	})
	return levels, describe("read the isolation level", err)
}

// InTx runs do between BEGIN and COMMIT.
func InTx(ctx context.Context, d Dialect, conn *sql.Conn, do func() error) error {
	err := d.Begin(ctx, conn)
	if err == nil {
		err = do()
	}
	if err == nil {
		_, err = conn.ExecContext(ctx, "commit")
	}
	if err != nil {
		_ = Rollback(ctx, d, conn)
	}
	Conn{conn, d}.Restore(ctx, true)
	return err
}

// Rollback undoes the transaction on conn, if there is one, even if ctx has ended. If it fails, the pool closes the connection.
func Rollback(ctx context.Context, d Dialect, conn *sql.Conn) error {
	// A live context stays in force for a server, which may never answer.
	if ctx.Err() != nil || d.IsEmbedded() {
		ctx = context.WithoutCancel(ctx)
	}
	_, err := Conn{conn, d}.ExecContext(ctx, d.Rollback())
	if err == nil || d.IsEnded(err) {
		return nil
	}
	drivers.Discard(conn)
	return err
}

// Discard lets the pool close a connection to a server. An embedded database may be in memory, and would be lost.
func (t *Tables) Discard(conn *sql.Conn) {
	if !t.IsEmbedded() {
		drivers.Discard(conn)
	}
}
