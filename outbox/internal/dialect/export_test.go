package dialect

import (
	"database/sql"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/goldentest"
)

// TestGolden starts an outbox through the public API, so it can't be in this package.

var ErrDelaysOnVitess = errDelaysOnVitess

// RecordStatements adds the statements that an outbox sends after its startup.
func RecordStatements(t *testing.T, f *goldentest.File, db *sql.DB) {
	t.Helper()
	ctx := t.Context()
	d, err := Open(ctx, db, configFor(t, ""))
	require.NoError(t, err)
	conn, err := db.Conn(ctx)
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()

	if s, ok := d.(*sqlite); ok {
		// On the other databases, New has inserted a message.
		tx, err := conn.BeginTx(ctx, nil)
		require.NoError(t, err)
		f.Add("insert")(s.Insert(ctx, tx, make([][]byte, 2)))
		require.NoError(t, tx.Rollback())
		s.writeConn.Store(conn)
	}
	if p, ok := d.(postgreSQL); ok {
		tx, err := conn.BeginTx(ctx, nil)
		require.NoError(t, err)
		f.Add("insertAt")(p.insertAt(ctx, tx, Location{Server: "1"}, make([][]byte, 2)))
		require.NoError(t, tx.Rollback())
	}
	session := d.(sessionDialect)
	f.Add("begin")(session.begin(ctx, conn))
	f.Add("first")(d.FirstOffset(ctx, conn))
	f.Add("peek")(d.Peek(ctx, conn))
	f.Add("last")(d.LastOffset(ctx, conn))
	f.Add("list")(d.List(ctx, conn, 1, 2, 3))
	f.Add("load")(d.Load(ctx, conn, []int64{1, 2}))
	f.Add("take")(d.TakeBatch(ctx, conn))
	f.Add("setLease")(d.SetLeaseExpiry(ctx, conn, 1, LeaseDuration))
	f.Add("hold")(d.AcquireOrRenewLease(ctx, conn, 9))
	f.Add("release")(d.ReleaseLease(ctx, conn, 9))
	f.Add("delete")(d.Delete(ctx, conn, []RowID{{1, 10}, {2, 20}}))
	f.Add("backlog")(d.Backlog(ctx, conn))
	recordDelayed(t, f, d, conn)
	f.Add("commit")(session.commit(ctx, conn))
	f.Add("rollback")(session.rollback(ctx, conn))
}

func recordDelayed(t *testing.T, f *goldentest.File, d Dialect, conn *sql.Conn) {
	t.Helper()
	var table DelayedTable
	switch d := d.(type) {
	case postgreSQL:
		table = postgreSQLDelayed{outbox: d}
	case mySQL:
		table = mySQLDelayed{outbox: d}
	case *sqlite:
		table = sqliteDelayed{outbox: d}
	default:
		return
	}

	ctx := t.Context()
	f.Add("delayed.insert")(table.InsertInOwnTx(ctx, conn, make([]EncodedMessage, 2)))
	f.Add("delayed.lock")(table.Lock(ctx, conn))
	f.Add("delayed.list")(table.List(ctx, conn, 3))
	f.Add("delayed.peek")(table.Peek(ctx, conn))
	f.Add("delayed.move")(table.Move(ctx, conn, []int64{2, 1}))
}
