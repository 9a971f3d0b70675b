package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/nested"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// Vitess is the dialect of MySQL behind vtgate. Settings last for the whole session there, so each use of a connection ends with
// [Conn.Restore].
type Vitess struct {
	MySQL
	// These statements give a session the settings of the pool again. Only resetLevel needs a tablet.
	reset, resetLevel string
	// level is the isolation level of the pool, as the server spells it.
	level string
}

// FindVitess reports whether a pool for MySQL leads to vtgate. It reads variables that only vtgate has, because a flag sets the
// version.
func FindVitess(ctx context.Context, db *sql.DB) (d Vitess, isFound bool, err error) {
	var mode, workload string
	var takesSettings bool
	err = db.QueryRowContext(ctx, "select @@transaction_mode, @@workload, @@enable_system_settings").Scan(&mode, &workload, &takesSettings)
	if number, _ := drivers.MySQLCode(err); number != 0 {
		return d, false, nil
	}
	if err == nil && !takesSettings {
		err = fmt.Errorf("%w: vtgate would ignore isolation levels; start it with --enable-system-settings", idempotency.ErrSetup)
	}
	if err == nil {
		err = db.QueryRowContext(ctx, "select @@transaction_isolation").Scan(&d.level)
	}
	d.reset = fmt.Sprintf("set autocommit = 1, transaction_mode = '%s', workload = '%s'", mode, cmp.Or(workload, "unspecified"))
	d.resetLevel = "set session transaction isolation level " + nested.ParseLevel(d.level).String()
	return d, err == nil, err
}

// vitessOf also finds Vitess in a dialect that embeds it.
func vitessOf(d Dialect) (Vitess, bool) {
	if outer, ok := d.(interface{ vitess() Vitess }); ok {
		return outer.vitess(), true
	}
	return Vitess{}, false
}

func (d Vitess) vitess() Vitess { return d }

// streamResults lifts the limits of 10,000 rows and 16 MB that a tablet has for other results.
const streamResults = "set autocommit = 1, workload = 'olap'"

// statements implements [Dialect].
func (d Vitess) statements(in func(text string) string) Statements {
	s := d.MySQL.statements(in)
	// Tablets end abandoned transactions by themselves. But the level of any BeginTx on the pool stays in its session.
	s.Claim = strings.Replace(s.Claim, "@@wait_timeout > 1800", "@@transaction_isolation <> '"+d.level+"'", 1)
	s.Record = "rollback;\n" + streamResults + s.Record[strings.Index(s.Record, ";\n"):]
	// A plain read would start the handler's snapshot. If another transaction has the lock, this one has lost the claim.
	s.proof = in(`select concat(claimed_at) from {schema}idempotency_claim where subscriber_id = $1 and event_id = $2 limit 1 for update nowait`)
	// A tablet adds a limit to each DELETE from one table that has none, even if its syntax forbids that.
	s.forgetProduced = in(`delete from {schema}idempotency_produced_message where subscriber_id = $1 and event_id = $2 limit 1000000`)
	return s
}

// Begin implements [Dialect]. The count of dropped failures may be on another shard than they are.
func (d Vitess) Begin(ctx context.Context, conn *sql.Conn) error {
	_, err := Conn{conn, d}.ExecContext(ctx, "set transaction_mode = 'multi';\nset session transaction isolation level read committed;\nstart transaction read write")
	return err
}

// beginWithClaim implements [Dialect]. By default, vtgate commits shards and keyspaces one by one, so a claim could commit alone.
// It also rolls back after many errors that a handler may hide. Without autocommit, later statements then begin another transaction,
// which [Claimed.Prove] keeps from committing.
func (d Vitess) beginWithClaim(ctx context.Context, conn Conn, text string, args []any, isSerializable bool) (Claimed, error) {
	text = "set autocommit = 0, transaction_mode = 'single';\n" + text
	if isSerializable {
		text = "set session transaction isolation level serializable;\n" + text
	}
	c, err := d.MySQL.beginWithClaim(ctx, conn, text, args, false)
	if c.IsNewSession && !isSerializable {
		c, err = d.MySQL.beginWithClaim(ctx, conn, "rollback;\n"+d.reset+";\n"+d.resetLevel+";\n"+text, args, false)
	}
	c.IsNewSession = false
	return c, err
}

// Check implements [Dialect]. If the handler has only read a second shard, this is the first statement that vtgate refuses.
func (Vitess) Check(ctx context.Context, conn *sql.Conn, _ string) error {
	_, err := conn.ExecContext(ctx, "release savepoint idempotency_claim")
	return endedWithoutSavepoint(sqlstate.Explain(err))
}

// Commit implements [Dialect].
func (Vitess) Commit(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "commit")
	return err
}

// IsGone implements [Dialect]. It serves only after a failed COMMIT, when vtgate has forgotten the transaction. Before that,
// [Claimed.Prove] decides.
func (Vitess) IsGone(context.Context, *sql.Conn) bool { return true }

// Rollback implements [Dialect].
func (Vitess) Rollback() string { return "rollback" }

// Judge implements [Dialect]. A claim is lost after an error that nobody has reported, or after resharding.
func (d Vitess) Judge(err error) idempotency.Fault {
	if errors.Is(err, errClaimLost) {
		return idempotency.FaultUnclear
	}
	return d.MySQL.Judge(err)
}

// IsVitess reports whether the connection leads to vtgate.
func (c Conn) IsVitess() bool {
	_, is := vitessOf(c.dialect)
	return is
}

// Restore undoes what the store has set in a session of vtgate, or else lets the pool close the connection. It would commit an open
// transaction.
func (c Conn) Restore(ctx context.Context, hasSetLevel bool) {
	d, is := vitessOf(c.dialect)
	if !is {
		return
	}
	text := d.reset
	if hasSetLevel {
		text += ";\n" + d.resetLevel
	}
	if _, err := c.ExecContext(ctx, text); err != nil {
		drivers.Discard(c.Conn)
	}
}

// unlimited runs queries whose results may be of any size, outside of transactions.
func (c Conn) unlimited(ctx context.Context, queries func() error) error {
	if c.IsVitess() {
		defer c.Restore(ctx, false)
		if _, err := c.ExecContext(ctx, streamResults); err != nil {
			return err
		}
	}
	return queries()
}

var errClaimLost = errors.New("vtgate has lost the claim, because of a timeout, a restart or resharding")

// Prove returns an error if Vitess has rolled back the claim. Only the row shows that, because vtgate accepts COMMIT without a
// transaction, and RELEASE SAVEPOINT in an empty one. On other databases, Prove does nothing.
func (c Claimed) Prove(ctx context.Context, conn Conn) error {
	if c.proof == "" {
		return nil
	}
	var mark string
	err := conn.Scan(ctx, c.proof, c.args, &mark)
	if errors.Is(err, sql.ErrNoRows) || err == nil && mark != c.Mark {
		return errClaimLost
	}
	return err
}
