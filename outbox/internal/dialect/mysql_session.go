package dialect

import (
	"context"
	"database/sql"
)

const (
	// mySQLOverrideSettings overrides the session settings that could get in the way of forwarding,
	// and saves all of them but timestamp:
	//
	//   - A short lock_wait_timeout makes a locked table cause an error rather than a silent stall.
	//   - A short wait_timeout frees the locks of an instance whose host has disappeared.
	//   - sql_safe_updates is off, or MariaDB would reject the join in [mySQL.Delete].
	//   - timestamp is reset, since a fixed value would freeze the lease's clock.
	mySQLOverrideSettings = mySQLSaveSettings + `,
			lock_wait_timeout = 5, wait_timeout = 10, sql_safe_updates = 0, timestamp = default`

	// mySQLSaveSettings copies the settings into user variables.
	mySQLSaveSettings = `set @idempotency_lock_wait = @@lock_wait_timeout, @idempotency_wait = @@wait_timeout, @idempotency_safe = @@sql_safe_updates`

	// mySQLRestoreSettings restores the saved settings for the next handler that uses the
	// connection.
	mySQLRestoreSettings = `set lock_wait_timeout = @idempotency_lock_wait, wait_timeout = @idempotency_wait, sql_safe_updates = @idempotency_safe`
)

// Depending on the session's completion_type, a plain COMMIT or ROLLBACK could begin another
// transaction or close the connection.
const (
	mySQLCommit   = "commit and no chain no release"
	mySQLRollback = "rollback and no chain no release"
)

func (m mySQL) Transact(ctx context.Context, fn func(conn *sql.Conn) error) error {
	return m.transactWith(ctx, m, fn)
}

func (m mySQL) begin(ctx context.Context, conn *sql.Conn) error {
	const statements = mySQLOverrideSettings + `;
set transaction isolation level read committed;
start transaction`

	return execute(ctx, m.server.On(conn), statements)
}

func (m mySQL) commit(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, m.server.On(conn), mySQLCommit+";\n"+mySQLRestoreSettings)
}

func (mySQL) rollback(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, mySQLRollback, mySQLRestoreSettings)
}
