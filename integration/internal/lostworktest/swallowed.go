package lostworktest

import (
	"context"
	"database/sql"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// requireOutcome delivers an event whose handler writes and then calls run. The event must commit
// if failure is empty. Otherwise, it must fail with that text and leave nothing behind.
func (db database) requireOutcome(t *testing.T, failure string, run func(h handle), opts ...idempotency.Option) {
	t.Helper()
	db.Exec(t, "delete from effect")
	idem := db.middleware(t, opts...)

	err := db.deliver(t, idem, func(h handle) {
		h.write("event")
		run(h)
	})

	if failure != "" {
		require.ErrorContains(t, err, failure)
		require.Empty(t, db.takeEffects(t))
		err = db.deliver(t, idem, func(h handle) { h.write("event") })
	}
	require.NoError(t, err)
	require.Equal(t, []string{"event"}, db.takeEffects(t))
}

func testEndAsSQL(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	statements := []string{"commit", "rollback", "/* done */ COMMIT", "select 1; commit"}
	switch {
	case d.Is("PostgreSQL"):
		statements = append(statements, "end", "abort", "commit and chain", "prepare transaction 'a'")
	case d.Is("SQLite"):
		statements = append(statements, "end transaction", "begin immediate", "vacuum")
	}

	for name, send := range map[string]func(h handle, statement string) error{
		"DB":      func(h handle, statement string) error { return h.try(statement) },
		"EventTx": func(h handle, statement string) error { return h.eventTx().try(statement) },
		"OwnTx": func(h handle, statement string) error {
			tx := h.begin()
			defer tx.rollback()
			return tx.try(statement)
		},
	} {
		t.Run(name, func(t *testing.T) {
			for _, statement := range statements {
				db.requireOutcome(t, "isn't allowed in a handler", func(h handle) {
					require.ErrorContains(t, send(h, statement), "isn't allowed in a handler", statement)
				})
			}
		})
	}

	db.requireOutcome(t, "COMMIT isn't allowed", func(h handle) {
		if pgxDB, ok := h.on.(*postgres.DB); ok {
			_ = pgxDB.SendBatch(h.ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: "select 1 -- one"}, {SQL: "commit"}}}).Close()
			return
		}

		prepared, err := h.on.(*sql.DB).PrepareContext(h.ctx, "commit")
		require.NoError(t, err)
		defer func() { _ = prepared.Close() }()
		_, _ = prepared.ExecContext(h.ctx)
	})
	if db.hasPgxStore() {
		db.requireOutcome(t, "must not end the transaction", func(h handle) {
			_, _ = h.eventTx().on.(pgx.Tx).Prepare(h.ctx, "finish", "commit")
			_ = h.try("finish")
		})
	}
	db.requireOutcome(t, "", func(h handle) { h.exec("select '; commit' /* ; commit */ -- ; rollback") })
}

func testEndOfABody(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	create, use := "create trigger tidy after update on effect begin delete from effect where name = 'draft'; select 1; end", "update effect set name = name"
	if d.Is("PostgreSQL") {
		if dbtest.SelectInt(t, db.Pool, "show server_version_num") < 140000 {
			t.Skip("BEGIN ATOMIC needs PostgreSQL 14")
		}
		create, use = "create procedure tidy() begin atomic delete from effect where name = 'draft'; select 1; end", "call tidy()"
		t.Cleanup(func() { dbtest.ExecuteAll(t, db.Pool, "drop procedure if exists tidy") })
	}

	db.requireOutcome(t, "END isn't allowed", func(h handle) { _ = h.try(create + "; end") })
	db.requireOutcome(t, "", func(h handle) {
		h.write("draft")
		h.exec(create)
		h.exec(use)
	})
}

func testSwallowedErrors(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	// After Commit, database/sql refuses statements without telling the store. pgx doesn't.
	failureOfCommit := "must not end the transaction"
	if db.hasPgxStore() {
		failureOfCommit = ""
	}

	for name, c := range map[string]struct {
		failure string
		run     func(h handle)
	}{
		"Commit on the event's transaction":   {failureOfCommit, func(h handle) { h.eventTx().commit() }},
		"Rollback on the event's transaction": {"", func(h handle) { h.eventTx().rollback() }},
		"Rollback after Commit": {"", func(h handle) {
			tx := h.begin()
			defer tx.rollback()
			tx.exec("update effect set name = name")
			tx.commit()
		}},
		"a rollback undoes a committed transaction": {"a rollback undid writes", func(h handle) {
			outer := h.begin()
			outer.write("outer")
			inner := h.begin()
			inner.write("inner")
			inner.commit()
			outer.rollback()
		}},
		"a rollback undoes a rolled back transaction": {"", func(h handle) {
			outer := h.begin()
			outer.write("outer")
			inner := h.begin()
			inner.write("inner")
			inner.rollback()
			outer.rollback()
		}},
		"a rollback undoes a transaction that has only read": {"", func(h handle) {
			outer := h.begin()
			outer.write("outer")
			inner := h.begin()
			inner.exec("select 1")
			inner.commit()
			outer.rollback()
		}},
		"a reader's rollback keeps a committed transaction": {"", func(h handle) {
			h.exec("update effect set name = 'draft'")
			outer := h.begin()
			outer.exec("select 1")
			inner := h.begin()
			inner.exec("update effect set name = 'event'")
			inner.commit()
			outer.rollback()
		}},
	} {
		t.Run(name, func(t *testing.T) { db.requireOutcome(t, c.failure, c.run) })
	}

	t.Run("another event's transaction", func(t *testing.T) {
		var kept handle
		require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) {
			if db.hasPgxStore() {
				kept = h.eventTx()
				return
			}

			// database/sql refuses a finished sql.Tx without telling the store, but not a Conn.
			conn, err := db.DB().Conn(h.ctx)
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, conn.Close()) })
			kept = handle{t: t, ctx: h.ctx, on: conn}
			kept.exec("select 1")
		}))

		db.requireOutcome(t, idempotency.ErrTxEnded.Error(), func(h handle) {
			require.Error(t, handle{t: t, ctx: h.ctx, on: kept.on}.try(dbtest.WriteLabel))
		})
	})

	t.Run("another event's context", func(t *testing.T) {
		var kept handle
		require.NoError(t, db.deliver(t, db.middleware(t), func(h handle) {
			kept = handle{t: t, ctx: context.WithoutCancel(h.ctx), on: h.on}
		}))

		db.requireOutcome(t, "needs the message's context", func(handle) { require.Error(t, kept.try(dbtest.WriteLabel)) })
	})
}

// If a refusal were held like an outage, the handler's mails and calls would repeat without end.
func testRetries(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	runs := 0

	db.requireOutcome(t, "the handler went on without it", func(h handle) {
		runs++
		_ = h.try("commit")
	}, idempotency.WithRetries(2))

	require.Equal(t, 3, runs)
}

func testRefusalInABatch(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	acked := db.deliverBatch(t, func(msgs []*message.Message) {
		for _, msg := range msgs {
			h := handle{t: t, ctx: msg.Context(), on: db.db}
			h.write(msg.UUID)
			if msg.UUID == "b" {
				_ = h.try("commit")
			}
		}
	}, "a", "b", "c")

	require.Equal(t, []string{"a", "c"}, acked)
	require.ElementsMatch(t, acked, db.takeEffects(t))
}

// stock is a table with a row that another connection has locked.
type stock struct {
	handle
	unlock func()
}

const sell = "update stock set sold = sold + 1 where id = ?"

func (s stock) failToSell(on handle) { require.Error(s.t, on.try(sell, 1)) }

func (s stock) sell(id int) {
	s.unlock()
	require.NoError(s.t, s.try(sell, id))
}

// After a lock timeout, MySQL and SQLite undo only the statement, so the transaction could commit.
func testLockTimeout(t *testing.T, d dbtest.Driver) {
	const missing = "a write or message failed, and the handler went on without it"
	db := open(t, d)

	// MySQL waits for at least a second, but MariaDB doesn't.
	stockDB, setup := db.Pool, []string{"set innodb_lock_wait_timeout = 0"}
	if d.Is("SQLite") {
		// An event holds the lock on its own file, so it can only wait for one that it attaches.
		file := filepath.Join(t.TempDir(), "stock.db")
		stockDB, setup = dbtest.OpenDB(t, d.SQLName, "file:"+file, 1), []string{"pragma busy_timeout = 0", "attach '" + file + "' as other"}
		db.Pool.SetMaxIdleConns(0)
	}
	dbtest.ExecuteAll(t, stockDB, "create table stock (id int primary key, sold int)", "insert into stock values (1, 0), (2, 0)")

	for name, c := range map[string]struct {
		failure string
		sold    int
		run     func(s stock)
	}{
		"swallowed":                     {missing, 0, func(s stock) { s.failToSell(s.handle) }},
		"repeated":                      {"", 1, func(s stock) { s.failToSell(s.handle); s.failToSell(s.handle); s.sell(1) }},
		"repeated with other arguments": {missing, 0, func(s stock) { s.failToSell(s.handle); s.sell(2) }},
		"in a committed transaction": {missing, 0, func(s stock) {
			tx := s.begin()
			s.failToSell(tx)
			tx.commit()
		}},
		"in a rolled back transaction": {"", 0, func(s stock) {
			tx := s.begin()
			s.failToSell(tx)
			tx.rollback()
		}},
		"before a rolled back transaction": {missing, 0, func(s stock) {
			s.failToSell(s.handle)
			tx := s.begin()
			tx.write("undone")
			tx.rollback()
		}},
		"in a rolled back savepoint": {"", 0, func(s stock) {
			s.exec("savepoint a")
			s.failToSell(s.handle)
			s.exec("rollback to savepoint a")
		}},
		"a rejected row instead": {"", 0, func(s stock) { require.Error(s.t, s.try("insert into effect values (null)")) }},
	} {
		t.Run(name, func(t *testing.T) {
			dbtest.ExecuteAll(t, stockDB, "update stock set sold = 0")
			holder, err := stockDB.BeginTx(t.Context(), nil)
			require.NoError(t, err)
			unlock := func() { _ = holder.Rollback() }
			defer unlock()
			require.NoError(t, dbtest.ErrorOf(holder.ExecContext(t.Context(), sell, 1)))

			db.requireOutcome(t, c.failure, func(h handle) {
				for _, statement := range setup {
					h.exec(statement)
				}
				c.run(stock{handle: h, unlock: unlock})
			})

			unlock()
			require.Equal(t, c.sold, dbtest.SelectInt(t, stockDB, "select sum(sold) from stock"))
		})
	}
}

// A used-up sequence looks like bad data, but would cost every event its insert.
func testUsedUpSequence(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	cause := "Out of range"
	if d.Is("PostgreSQL") {
		cause = "reached maximum value"
		db.Exec(t, "create table invoice (id smallint generated always as identity (start 32767), n int not null)")
	} else {
		var version string
		require.NoError(t, db.Pool.QueryRowContext(t.Context(), "select version()").Scan(&version))
		if !strings.Contains(version, "MariaDB") {
			t.Skip("MySQL reports a duplicate key")
		}
		db.Exec(t, "create table invoice (id tinyint auto_increment primary key, n int not null) auto_increment = 127")
	}
	db.Exec(t, "insert into invoice (n) values (1)")

	for statement, failure := range map[string]string{
		"insert into invoice (n) values (2)": cause,
		"insert into effect values (null)":   "",
	} {
		db.Exec(t, "delete from idempotency_claim")
		runs := 0

		db.requireOutcome(t, failure, func(h handle) {
			runs++
			require.Error(t, h.try(statement))
		}, idempotency.WithSubscriberID(withStatementRollback))

		require.Equal(t, 1, runs, "it isn't an outage")
	}
}
