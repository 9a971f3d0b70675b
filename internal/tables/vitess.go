package tables

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Vitess is the dialect of MySQL behind vtgate. Settings last for the whole session there, so each use of a connection ends with
// [Conn.Restore].
type Vitess struct {
	MySQL
	// These statements give a session the settings of the pool again. Only ResetLevel needs a tablet.
	Reset, ResetLevel string
	// Level is the isolation level of the pool, as the server spells it.
	Level string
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
		err = db.QueryRowContext(ctx, "select @@transaction_isolation").Scan(&d.Level)
	}
	d.Reset = fmt.Sprintf("set autocommit = 1, transaction_mode = '%s', workload = '%s'", mode, cmp.Or(workload, "unspecified"))
	d.ResetLevel = "set session transaction isolation level " + ParseLevel(d.Level).String()
	return d, err == nil, err
}

// On returns a connection to vtgate.
func (d Vitess) On(conn *sql.Conn) Conn { return Conn{conn, d} }

// StreamResults lifts the limits of 10,000 rows and 16 MB that a tablet has for other results.
const StreamResults = "set autocommit = 1, workload = 'olap'"

// Begin implements [Dialect]. The count of dropped failures may be on another shard than they are.
func (d Vitess) Begin(ctx context.Context, conn *sql.Conn) error {
	_, err := d.On(conn).ExecContext(ctx, "set transaction_mode = 'multi';\nset session transaction isolation level read committed;\nstart transaction read write")
	return err
}

// Rollback implements [Dialect].
func (Vitess) Rollback() string { return "rollback" }

// ErrClaimLost says that vtgate has rolled back the transaction of an event.
var ErrClaimLost = errors.New("vtgate has lost the claim, because of a timeout, a restart or resharding")

// Judge implements [Dialect]. If vtgate has rolled back the event's transaction, it is unclear who caused that. The handler may have
// ignored an error, or the data may have moved to another shard.
func (d Vitess) Judge(err error) idempotency.Fault {
	if errors.Is(err, ErrClaimLost) {
		return idempotency.FaultUnclear
	}
	return d.MySQL.Judge(err)
}

// IsVitess reports whether the connection leads to vtgate.
func (c Conn) IsVitess() bool {
	_, is := c.dialect.(Vitess)
	return is
}

// Restore undoes what the store has set in a session of vtgate, or else lets the pool close the connection. It would commit an open
// transaction.
func (c Conn) Restore(ctx context.Context, hasSetLevel bool) {
	d, is := c.dialect.(Vitess)
	if !is {
		return
	}
	text := d.Reset
	if hasSetLevel {
		text += ";\n" + d.ResetLevel
	}
	if _, err := c.ExecContext(ctx, text); err != nil {
		drivers.Discard(c.Conn)
	}
}

// Unlimited runs queries whose results may be of any size, outside of transactions.
func (c Conn) Unlimited(ctx context.Context, queries func() error) error {
	if c.IsVitess() {
		defer c.Restore(ctx, false)
		if _, err := c.ExecContext(ctx, StreamResults); err != nil {
			return err
		}
	}
	return queries()
}
