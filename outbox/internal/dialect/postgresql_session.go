package dialect

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// pgBeginQuery begins a transaction and overrides any session settings that could get in the way of
// forwarding:
//
//   - Sequential scans and sorts are discouraged. The table is usually almost empty, and a plan
//     based on those statistics would scan a whole backlog for every batch.
//   - JIT is off, because plans that still have to scan or sort now look expensive enough to
//     compile.
//   - Commits wait for synchronous standbys. See [postgreSQL.commit].
//   - There's no statement timeout, since a large message may take longer than the role allows.
//   - There is a lock timeout, so that a locked table causes an error that the forwarder logs.
//   - Payloads are returned in the default hex format, even if the role prefers another.
//   - TCP keepalives free the transaction's locks if this instance's host disappears. Unlike the
//     other settings, they last for the whole session.
const pgBeginQuery = `begin read write, isolation level read committed;
	set local enable_seqscan = off; set local enable_sort = off; set local jit = off;
	select set_config('synchronous_commit', 'on', true) where current_setting('synchronous_commit') in ('off', 'local');
	set local statement_timeout = 0; set local lock_timeout = '5s'; set local bytea_output = 'hex'; select ` + tables.KeepAlive

func (p postgreSQL) Transact(ctx context.Context, fn func(conn *sql.Conn) error) error {
	return p.transactWith(ctx, p, fn)
}

func (postgreSQL) begin(ctx context.Context, conn *sql.Conn) error {
	return execute(ctx, conn, pgBeginQuery)
}

// commit returns only once the synchronous standbys have caught up. Otherwise, the forwarder could
// publish messages from a transaction that's then lost in a failover.
func (postgreSQL) commit(ctx context.Context, conn *sql.Conn) error {
	startedAt := time.Now()
	if err := execute(ctx, conn, "commit"); err != nil {
		return err
	}

	exec := func(ctx context.Context, statement string) (int64, error) {
		return tables.Affected(conn.ExecContext(ctx, statement))
	}
	return tables.PostgreSQL{}.AwaitDurable(ctx, startedAt, exec)
}

func (p postgreSQL) rollback(ctx context.Context, conn *sql.Conn) error {
	// The bookmark may have moved past messages that the transaction had deleted.
	if p.bookmarks != nil {
		p.bookmarks.forget()
	}

	return execute(ctx, conn, "rollback")
}
