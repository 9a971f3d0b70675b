package sqlstoretest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func testRunsOfThreeEvents(t *testing.T, d dbtest.Driver) {
	s := d.OpenWithoutLevel(t, 16)
	createConcert(t, s)
	for name, c := range map[string]struct {
		runs    int
		handler func(s *script)
	}{
		"no BeginTx":      {3, func(s *script) { s.number(readConcert); s.exec(sellTicket); s.number(readConcert) }},
		"one transaction": {3, func(s *script) { s.exec(sellTicket); s.inTx(0, s.lockThenCount) }},
		"only locks and writes": {3, func(s *script) {
			s.number(readConcert)
			s.inTx(0, func() { s.number(readConcert + " for update"); s.exec(sellTicket) })
		}},
		"a hidden error": {4, func(s *script) { s.inTx(sql.LevelSerializable, s.lockThenCount); s.err = nil }},
	} {
		runs := 0
		deliver := s.Subscribe(t, scripted(func(s *script) { runs++; c.handler(s) }))

		require.NoError(t, errors.Join(deliver("1"), deliver("2"), deliver("3")), name)

		require.Equal(t, c.runs, runs, name)
	}
}

func testReadCommittedAfterSerializable(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	note := func(s *script) { s.exec("insert into effect values (current_setting('transaction_isolation'))") }
	high := func(s *script) { s.inTx(sql.LevelSerializable, func() { note(s) }) }
	low := func(s *script) { s.inTx(sql.LevelDefault, func() { note(s) }) }
	var handler func(s *script)
	var key idempotency.Key
	log := &logtest.Log{}
	deliver := s.Subscribe(t, scripted(func(s *script) { key, _ = idempotency.KeyFromContext(s.ctx); handler(s) }), idempotency.WithLogger(log.Logger()))

	for i, next := range []func(s *script){high, low, high, note} {
		handler = next
		require.NoError(t, deliver(fmt.Sprint(i)))
	}

	dbtest.RequireEffects(t, s.Backend, map[string]int{"serializable": 2, "read committed": 2})
	require.Len(t, log.With("level=ERROR", "events now run as Serializable", "WithIsolation", key.SubscriberID), 1)
}

func testHandlerCommitsAndFails(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	commits := [][]string{{"delete from effect where false; commit"}}
	exec := (*script).execOnDriver
	if s.Is("MySQL") {
		exec = func(s *script, text string) { s.exec(text) }
		commits = [][]string{{"call implicit_commit()"}, {"prepare p from 'commit'", "execute p"}, {"set autocommit = 0", "set autocommit = 1"}}
	}
	for i, statements := range commits {
		errHandler := errors.New("out of paper")
		handler := func(s *script) {
			for _, statement := range statements {
				exec(s, statement)
			}
			require.NoError(t, s.err)
			s.err = errHandler
		}
		deliver := s.Subscribe(t, scripted(func(s *script) { handler(s) }))

		err := deliver("1")

		require.ErrorIs(t, err, errHandler)
		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		handler = func(s *script) { s.exec(dbtest.WriteLabel) }
		require.NoError(t, deliver("1"))
		dbtest.RequireEffects(t, s.Backend, map[string]int{"label": i + 1})
	}
}

func testMySQLTransactionsAfterAProcedureThatCommits(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	deliver := s.Subscribe(t, scripted(func(s *script) {
		s.inTx(0, func() { s.exec(dbtest.WriteLabel); s.exec("call implicit_commit()") })
		s.inTx(0, func() { s.number("select count(*) from effect"); s.exec(dbtest.WriteLabel) })
	}))

	require.ErrorIs(t, deliver("1"), idempotency.ErrTxEnded)
	require.NoError(t, deliver("1"))

	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 2})
}

func testHandlerRollsBackAndWrites(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	err := s.Subscribe(t, scripted(func(s *script) { s.execOnDriver("rollback"); s.exec(dbtest.WriteLabel) }))("1")

	require.ErrorIs(t, err, idempotency.ErrTxEnded)
	dbtest.RequireEffects(t, s.Backend, map[string]int{})
}

func testTransactionsThatMustNotCommit(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	const read = "select count(*) from effect"
	begin := func(s *script, statement string) *sql.Tx {
		tx, err := s.db.BeginTx(s.ctx, nil)
		require.NoError(t, err)
		t.Cleanup(func() { _ = tx.Rollback() })
		_, err = tx.ExecContext(s.ctx, statement)
		require.NoError(t, err)
		return tx
	}
	undoneByAnother := func(statement string) func(s *script) {
		return func(s *script) {
			first, second := begin(s, dbtest.WriteLabel), begin(s, statement)
			s.err = errors.Join(first.Rollback(), second.Commit())
		}
	}
	for _, c := range []struct {
		want    string
		handler func(s *script)
	}{
		{"left a transaction open", func(s *script) { begin(s, dbtest.WriteLabel) }},
		{"overlapping transactions", undoneByAnother(dbtest.WriteLabel)},
		{"overlapping transactions", undoneByAnother(read)},
		{"overlapping transactions", func(s *script) { s.on, _ = begin(s, read), begin(s, read); s.exec(dbtest.WriteLabel) }},
		{"from outside the transaction", func(s *script) { tx := begin(s, dbtest.WriteLabel); s.exec(dbtest.WriteLabel); _ = tx.Rollback() }},
	} {
		require.ErrorContains(t, s.Subscribe(t, scripted(c.handler))("1"), c.want)
	}

	dbtest.RequireEffects(t, s.Backend, map[string]int{})
}

func testSavepointsAsSQL(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	const dropped, kept = "from outside the transaction", ""
	for want, programs := range map[string][]string{
		dropped: {
			"savepoint a, beside, rollback to savepoint a",
			"savepoint a, beside, savepoint b, ROLLBACK TO A",
			"savepoint `a`, beside, savepoint `b`, rollback to savepoint `a`",
			"savepoint a; savepoint b, beside, rollback to a; release savepoint a",
		},
		kept: {
			"beside, savepoint a, write, rollback to a",
			"savepoint a, beside, savepoint b, write, rollback to b",
			"savepoint `a`, beside, savepoint `b`, write, rollback to `b`",
			"savepoint a, beside, savepoint a, write, rollback to a",
			"savepoint a, beside, release savepoint a",
		},
	} {
		for _, program := range programs {
			s.Exec(t, "delete from effect")
			if program = strings.ReplaceAll(program, "write", dbtest.WriteLabel); !s.Is("MySQL") {
				program = strings.ReplaceAll(program, "`", `"`)
			}

			err := s.Subscribe(t, scripted(func(s *script) {
				s.inTx(0, func() {
					for statement := range strings.SplitSeq(program, ", ") {
						if statement == "beside" {
							require.NoError(t, dbtest.ErrorOf(s.db.ExecContext(s.ctx, dbtest.WriteLabel)))
						} else {
							s.exec(statement)
						}
					}
				})
			}))("1")

			if want == kept {
				require.NoError(t, err, program)
				dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
			} else {
				require.ErrorContains(t, err, want, program)
				dbtest.RequireEffects(t, s.Backend, map[string]int{})
			}
		}
	}
}

func testConnOfARunningEvent(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	var conn *sql.Conn
	write := func(ctx context.Context, _ *sql.DB) error {
		return dbtest.ErrorOf(conn.ExecContext(ctx, dbtest.WriteLabel))
	}
	deliverOther := s.Subscribe(t, write)

	err := s.Subscribe(t, func(ctx context.Context, db *sql.DB) (err error) {
		conn, err = db.Conn(ctx)
		require.NoError(t, err)
		require.NoError(t, write(ctx, db))
		require.ErrorContains(t, deliverOther("2"), "belongs to another event")
		return conn.Close()
	})("1")

	require.NoError(t, err)
	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
}

func testLimitOnDB(t *testing.T, d dbtest.Driver) {
	s, log := d.Open(t), &logtest.Log{}
	createConcert(t, s)
	s.DB().SetMaxOpenConns(2)
	deliver := s.Subscribe(t, scripted(func(s *script) { s.exec("update concert set seats = seats + 1"); s.exec(dbtest.WriteLabel) }),
		idempotency.WithLogger(log.Logger()))

	require.NoError(t, deliver("first"))
	require.Zero(t, s.DB().Stats().MaxOpenConnections)
	s.DB().SetMaxOpenConns(2)
	var events sync.WaitGroup
	for i := range 10 {
		events.Go(func() { _ = deliver(fmt.Sprint(i)) })
	}
	events.Wait()

	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 11})
	require.Len(t, log.With("limits on store.DB() are ignored"), 1)
}

func testMySQLAutocommitOfAHandler(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	deliver := s.Subscribe(t, scripted(func(s *script) { s.exec("set autocommit = 0") }))

	require.NoError(t, errors.Join(deliver("1"), deliver("1")))

	s.RequireIdle(t)
}
