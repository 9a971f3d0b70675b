package tables

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// StreamResults switches a vtgate session to streaming, which lifts the limits of 10,000 rows and
// 16 MB that a tablet (a shard's server) otherwise puts on a result.
const StreamResults = "set autocommit = 1, workload = 'olap'"

// ErrClaimLost means that vtgate has rolled back an event's transaction.
var ErrClaimLost = errors.New("vtgate rolled back the event's transaction and its claim, " +
	"probably because of a timeout, a restart or resharding")

// Vitess is the dialect for MySQL behind vtgate, the Vitess proxy. Settings there last for the
// whole session rather than one transaction, so code that changes them must call
// [Conn.RestoreSettings] before it returns the connection to the pool.
type Vitess struct {
	MySQL

	// Reset is the statement that restores the pool's session settings, except for the isolation
	// level.
	Reset string

	// ResetLevel is the statement that restores the pool's isolation level. Unlike Reset, it needs
	// a round trip from vtgate to a tablet.
	ResetLevel string

	// Level is the pool's isolation level, as the server spells it.
	Level string
}

// FindVitess reports whether a MySQL pool connects to vtgate, and if so returns a dialect that
// remembers the pool's session settings.
func FindVitess(ctx context.Context, db *sql.DB) (Vitess, bool, error) {
	// vtgate's version string is configurable, so recognize it by variables that only it has.
	var (
		transactionMode string
		workload        string
		acceptsSettings bool
	)
	err := TryOptional(ctx, db, func() error {
		row := db.QueryRowContext(ctx, "select @@transaction_mode, @@workload, @@enable_system_settings")
		return row.Scan(&transactionMode, &workload, &acceptsSettings)
	})
	if errors.Is(err, ErrUnavailable) {
		return Vitess{}, false, err
	}
	if isQueryRejected(err) {
		return Vitess{}, false, nil
	}
	if err != nil {
		return Vitess{}, false, err
	}

	if !acceptsSettings {
		return Vitess{}, false, fmt.Errorf("%w: vtgate has system settings disabled, "+
			"so it would ignore isolation levels; start vtgate with --enable-system-settings", idempotency.ErrSetup)
	}
	if workload == "" {
		workload = "unspecified"
	}

	var level string
	if err := db.QueryRowContext(ctx, "select @@transaction_isolation").Scan(&level); err != nil {
		return Vitess{}, false, err
	}

	reset := fmt.Sprintf("set autocommit = 1, transaction_mode = '%s', workload = '%s'", transactionMode, workload)
	return Vitess{
		Reset:      reset,
		ResetLevel: "set session transaction isolation level " + ParseLevel(level).String(),
		Level:      level,
	}, true, nil
}

// isQueryRejected reports whether a MySQL server objected to the query itself. A server that's
// overloaded or shutting down returns an error too, but would do so for any query.
func isQueryRejected(err error) bool {
	number, _ := drivers.MySQLCode(err)
	return number != 0 && sqlstate.Fault(err) != idempotency.FaultDatabase
}

// On wraps a vtgate connection so that it can run the library's statements.
func (d Vitess) On(conn *sql.Conn) Conn {
	return Conn{Conn: conn, dialect: d}
}

// Begin implements [Dialect]. The transaction may span shards, because the failure log's count of
// dropped failures can be on a different shard from the failures themselves.
func (d Vitess) Begin(ctx context.Context, conn *sql.Conn) error {
	const begin = `set transaction_mode = 'multi';
set session transaction isolation level read committed;
start transaction read write`

	_, err := d.On(conn).ExecContext(ctx, begin)
	return err
}

// Rollback implements [Dialect].
func (Vitess) Rollback() string {
	return "rollback"
}

// Judge implements [Dialect]. When vtgate rolls back an event's transaction, either side could be
// at fault: the handler may have swallowed an error, or the data may have moved to another shard.
func (d Vitess) Judge(err error) idempotency.Fault {
	if errors.Is(err, ErrClaimLost) {
		return idempotency.FaultUnclear
	}
	return d.MySQL.Judge(err)
}

// IsVitess reports whether this is a connection to vtgate.
func (c Conn) IsVitess() bool {
	_, ok := c.dialect.(Vitess)
	return ok
}

// RestoreSettings resets a vtgate session to the pool's settings, apart from the isolation level.
// If that fails, it discards the connection. On other databases, it does nothing.
//
// End any transaction first, because turning autocommit back on would commit it.
func (c Conn) RestoreSettings(ctx context.Context) {
	if vitess, ok := c.dialect.(Vitess); ok {
		c.resetOrDiscard(ctx, vitess.Reset)
	}
}

// RestoreSettingsAndLevel is like [Conn.RestoreSettings], but also resets the isolation level.
func (c Conn) RestoreSettingsAndLevel(ctx context.Context) {
	if vitess, ok := c.dialect.(Vitess); ok {
		c.resetOrDiscard(ctx, vitess.Reset+statementSeparator+vitess.ResetLevel)
	}
}

func (c Conn) resetOrDiscard(ctx context.Context, reset string) {
	if _, err := c.ExecContext(ctx, reset); err != nil {
		drivers.Discard(c.Conn)
	}
}

// Unlimited calls do with Vitess's limits on result size lifted. On Vitess, it must not be called
// in a transaction, which it would commit.
func (c Conn) Unlimited(ctx context.Context, do func() error) error {
	if !c.IsVitess() {
		return do()
	}

	defer c.RestoreSettings(ctx)

	if _, err := c.ExecContext(ctx, StreamResults); err != nil {
		return err
	}
	return do()
}
