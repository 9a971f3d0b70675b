package sqlstoretest

import (
	"context"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// This file has the scenarios of handlers that ignore errors.

// careless is a handler's view of store.DB(). Its methods ignore the errors of statements.
type careless struct {
	t   *testing.T
	ctx context.Context
	db  *sql.DB
}

func (c careless) exec(text string) { _, _ = c.db.ExecContext(c.ctx, text) }

// begin passes no context to the statements, as older code does.
func (c careless) begin(statements ...string) *sql.Tx {
	tx, err := c.db.BeginTx(c.ctx, nil)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { _ = tx.Rollback() })
	for _, text := range statements {
		_, _ = tx.ExecContext(context.Background(), text)
	}
	return tx
}

func (c careless) ownTx() *sql.Tx {
	tx, err := idempotency.TxFromContext[*sql.Tx](c.ctx)
	require.NoError(c.t, err)
	return tx
}

func (c careless) askFor(level sql.IsolationLevel) {
	if tx, err := c.db.BeginTx(c.ctx, &sql.TxOptions{Isolation: level}); err == nil {
		_ = tx.Commit()
	}
}

func testIgnoredErrors(t *testing.T, d dbtest.Driver) {
	const write, wrong = dbtest.WriteLabel, "insert into effect values (null)"
	// Bun's driver closes its connection after some errors.
	const all, aborting = "PostgreSQL MySQL SQLite", "pgx pq"
	s := d.Open(t)
	named := s
	if !d.Is("SQLite") {
		named.Backend = s.With(t, sqlstore.WithIsolation(sql.LevelReadCommitted))
	}
	for name, c := range map[string]struct {
		drivers string
		handler func(c careless)
		// The event commits unless it has a failure. If it commits, the log must stay empty.
		failure   string
		isGuessed bool
	}{
		"DDL": {drivers: "MySQL", failure: "TRUNCATE isn't allowed", handler: func(c careless) { c.exec("truncate effect") }},
		"DDL, no context": {drivers: "MySQL", failure: "TRUNCATE isn't allowed", handler: func(c careless) {
			_, _ = c.ownTx().ExecContext(context.Background(), "truncate effect")
		}},
		"BEGIN as SQL":   {drivers: "SQLite", failure: "isn't allowed", handler: func(c careless) { c.exec("begin; " + write + "; commit") }},
		"a higher level": {drivers: "PostgreSQL MySQL", failure: "raise the subscriber's level", handler: func(c careless) { c.askFor(sql.LevelSerializable) }},
		"a second level": {drivers: "PostgreSQL", isGuessed: true, failure: "different isolation levels", handler: func(c careless) {
			c.askFor(0)
			c.askFor(sql.LevelSerializable)
		}},
		"undone by others": {drivers: all, failure: "overlapping transactions", handler: func(c careless) {
			a, b := c.begin(write), c.begin(write)
			_, _ = a.Rollback(), b.Commit()
		}},

		"a write beside a failed transaction": {drivers: aborting, failure: "is aborted", handler: func(c careless) {
			tx := c.begin(wrong)
			c.exec(write)
			_ = tx.Rollback()
		}},
		"BeginTx beside a failed transaction": {drivers: aborting, failure: "is aborted", handler: func(c careless) {
			tx := c.begin(wrong)
			c.askFor(0)
			_ = tx.Rollback()
		}},
		"Commit beside a failed write": {drivers: aborting, failure: "is aborted", handler: func(c careless) {
			tx := c.begin(write)
			c.exec(wrong)
			_ = tx.Commit()
		}},

		"a failed statement": {drivers: aborting, failure: "ignored its error", handler: func(c careless) { c.exec(wrong) }},
		"COMMIT and ROLLBACK as SQL": {drivers: all, failure: "ROLLBACK isn't allowed", handler: func(c careless) {
			c.exec("rollback")
			c.exec("commit")
		}},
		"an open transaction": {drivers: all, failure: "left a transaction open", handler: func(c careless) { c.begin(write) }},
		"a rollback of another write": {drivers: all, failure: "from outside the transaction", handler: func(c careless) {
			tx := c.begin(write)
			c.exec(write)
			_ = tx.Rollback()
		}},

		"the transaction's own error": {drivers: aborting + " MySQL SQLite", handler: func(c careless) {
			tx := c.begin(wrong, write)
			_, _ = tx.Commit(), tx.Rollback()
		}},
		"two rollbacks": {drivers: all, handler: func(c careless) {
			a, b := c.begin(write), c.begin(write)
			_, _ = a.Rollback(), b.Rollback()
		}},
		"a deferred Rollback": {drivers: all, handler: func(c careless) { _ = c.ownTx().Rollback() }},
		"the handler's own savepoint": {drivers: aborting + " MySQL SQLite", handler: func(c careless) {
			c.exec("savepoint a")
			c.exec(wrong)
			c.exec(write)
			c.exec("rollback to a")
		}},
	} {
		if !d.Is(c.drivers) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			on, log := named, &logtest.Log{}
			if c.isGuessed {
				on = s
			}
			s.Exec(t, "delete from effect")

			err := on.Subscribe(t, func(ctx context.Context, db *sql.DB) error {
				careless{t, ctx, db}.exec("insert into effect values ('event')")
				c.handler(careless{t, ctx, db})
				return nil
			}, idempotency.WithLogger(log.Logger()))("1")

			committed := dbtest.SelectInt(t, s.Pool, "select count(*) from effect where name = 'event'")
			if c.failure != "" {
				require.ErrorContains(t, err, c.failure)
				require.Zero(t, committed)
				return
			}
			require.Empty(t, log.With("level=ERROR"))
			require.NoError(t, err)
			require.Equal(t, 1, committed)
		})
	}
}

func testIgnoredErrorOfAKeptConn(t *testing.T, d dbtest.Driver) {
	s, log := d.Open(t), &logtest.Log{}
	var conn *sql.Conn
	deliver := s.Subscribe(t, func(ctx context.Context, db *sql.DB) (err error) {
		if conn == nil {
			conn, err = db.Conn(ctx)
			require.NoError(t, err)
		}
		_, _ = conn.ExecContext(ctx, dbtest.WriteLabel)
		return nil
	}, idempotency.WithLogger(log.Logger()))

	require.NoError(t, deliver("1"))
	require.ErrorContains(t, deliver("2"), "belongs to another event")
	_, err := conn.BeginTx(t.Context(), nil)

	require.ErrorIs(t, err, idempotency.ErrTxEnded)
	require.NoError(t, conn.Close())
	require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_claim"))
	require.Len(t, log.With("level=ERROR", "its handler had returned", "event_id=1"), 1)
}

// Without the library, the subscriber would drop the ack at a shutdown, and the redelivery would make the write.
func testIgnoredRollbackAtAShutdown(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(new(logtest.Log).Logger()))
	require.NoError(t, err)
	running, shutDown := context.WithCancel(t.Context())
	defer shutDown()
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		tx := careless{t, msg.Context(), s.DB()}.begin(dbtest.WriteLabel)
		shutDown()
		_ = tx.Commit()
		return nil, nil
	})

	for _, ctx := range []context.Context{running, t.Context()} {
		_, err = handle(message.NewMessageWithContext(ctx, "1", nil))
		require.NoError(t, err)
	}

	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
}
