package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const writeLabel = "insert into effect values ('label')"

func TestRunsOfThreeEvents(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx multi", func(t *testing.T, s subject) {
		s.createConcert(t)
		for name, c := range map[string]struct {
			drivers string
			runs    int
			handler func(s *script)
		}{
			"no BeginTx":      {"", 3, func(s *script) { s.number(readConcert); s.exec(sellTicket); s.number(readConcert) }},
			"one transaction": {"", 3, func(s *script) { s.exec(sellTicket); s.inTx(0, s.lockThenCount) }},
			"only locks and writes": {"", 3, func(s *script) {
				s.number(readConcert)
				s.inTx(0, func() { s.number(readConcert + " for update"); s.exec(sellTicket) })
			}},
			"an old snapshot": {"MySQL", 4, func(s *script) { s.number(readConcert); s.inTx(0, s.lockThenCount) }},
			"a hidden error":  {"", 4, func(s *script) { s.inTx(sql.LevelSerializable, s.lockThenCount); s.err = nil }},
		} {
			if !s.is(c.drivers) {
				continue
			}
			runs := 0
			deliver := s.subscribe(t, scripted(func(s *script) { runs++; c.handler(s) }))

			require.NoError(t, errors.Join(deliver("1"), deliver("2"), deliver("3")), name)

			require.Equal(t, c.runs, runs, name)
		}
	})
}

func TestReadCommittedAfterSerializable(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx", func(t *testing.T, s subject) {
		note := func(s *script) { s.exec("insert into effect values (current_setting('transaction_isolation'))") }
		high := func(s *script) { s.inTx(sql.LevelSerializable, func() { note(s) }) }
		low := func(s *script) { s.inTx(sql.LevelDefault, func() { note(s) }) }
		var handler func(s *script)
		deliver := s.subscribe(t, scripted(func(s *script) { handler(s) }))

		for i, next := range []func(s *script){high, low, high, note} {
			handler = next
			require.NoError(t, deliver(fmt.Sprint(i)))
		}

		requireEffects(t, s.Backend, map[string]int{"serializable": 2, "read committed": 2})
	})
}

func TestHandlerCommitsAndFails(t *testing.T) {
	t.Parallel()
	onDrivers(t, "", func(t *testing.T, s subject) {
		commits := [][]string{{"delete from effect where false; commit"}}
		if s.is("MySQL") {
			commits = [][]string{{"call implicit_commit()"}, {"prepare p from 'commit'", "execute p"}, {"set autocommit = 0", "set autocommit = 1"}}
		}
		for i, statements := range commits {
			errHandler := errors.New("out of paper")
			handler := func(s *script) {
				for _, statement := range statements {
					s.exec(statement)
				}
				require.NoError(t, s.err)
				s.err = errHandler
			}
			deliver := s.subscribe(t, scripted(func(s *script) { handler(s) }))

			err := deliver("1")

			require.ErrorIs(t, err, errHandler)
			require.ErrorIs(t, err, idempotency.ErrTxEnded)
			handler = func(s *script) { s.exec(writeLabel) }
			require.NoError(t, deliver("1"))
			requireEffects(t, s.Backend, map[string]int{"label": i + 1})
		}
	})
}

func TestMySQLTransactionsAfterAProcedureThatCommits(t *testing.T) {
	t.Parallel()
	onDrivers(t, "MySQL", func(t *testing.T, s subject) {
		deliver := s.subscribe(t, scripted(func(s *script) {
			s.inTx(0, func() { s.exec(writeLabel); s.exec("call implicit_commit()") })
			s.inTx(0, func() { s.number("select count(*) from effect"); s.exec(writeLabel) })
		}))

		require.ErrorIs(t, deliver("1"), idempotency.ErrTxEnded)
		require.NoError(t, deliver("1"))

		requireEffects(t, s.Backend, map[string]int{"label": 2})
	})
}

func TestHandlerRollsBackAndWrites(t *testing.T) {
	t.Parallel()
	onDrivers(t, "", func(t *testing.T, s subject) {
		err := s.subscribe(t, scripted(func(s *script) { s.exec("rollback"); s.exec(writeLabel) }))("1")

		require.ErrorIs(t, err, idempotency.ErrTxEnded)
		requireEffects(t, s.Backend, map[string]int{})
	})
}

func TestTransactionsThatMustNotCommit(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx mattn", func(t *testing.T, s subject) {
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
				first, second := begin(s, writeLabel), begin(s, statement)
				s.err = errors.Join(first.Rollback(), second.Commit())
			}
		}
		for _, c := range []struct {
			want    string
			handler func(s *script)
		}{
			{"left a transaction open", func(s *script) { begin(s, writeLabel) }},
			{"one after the other", undoneByAnother(writeLabel)},
			{"one after the other", undoneByAnother(read)},
			{"one after the other", func(s *script) { s.on, _ = begin(s, read), begin(s, read); s.exec(writeLabel) }},
			{"beside its transaction", func(s *script) { tx := begin(s, writeLabel); s.exec(writeLabel); _ = tx.Rollback() }},
		} {
			require.ErrorContains(t, s.subscribe(t, scripted(c.handler))("1"), c.want)
		}

		requireEffects(t, s.Backend, map[string]int{})
	})
}

func TestLimitOnDB(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx multi", func(t *testing.T, s subject) {
		s.createConcert(t)
		s.DB().SetMaxOpenConns(2)
		deliver := s.subscribe(t, scripted(func(s *script) { s.exec("update concert set seats = seats + 1"); s.exec(writeLabel) }))

		require.NoError(t, deliver("first"))
		require.Zero(t, s.DB().Stats().MaxOpenConnections)
		var events sync.WaitGroup
		for i := range 10 {
			events.Go(func() { _ = deliver(fmt.Sprint(i)) })
		}
		events.Wait()

		requireEffects(t, s.Backend, map[string]int{"label": 11})
	})
}

func TestMySQLDeadConnectionsInThePool(t *testing.T) {
	t.Parallel()
	var sockets []net.Conn
	config := mySQL(t, "checkConnLiveness=false")
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		socket, err := (&net.Dialer{}).DialContext(ctx, network, address)
		sockets = append(sockets, socket)
		return socket, err
	}
	connector, err := mysql.NewConnector(config)
	require.NoError(t, err)
	b := sqltest.Open(t, sql.OpenDB(connector), sqlstore.MySQL(), config.DBName)
	defer func() { _, _ = b.DB().Close(), b.Pool.Close() }()
	b.Pool.SetMaxIdleConns(10)

	for _, db := range []*sql.DB{b.Pool, b.DB()} {
		conns := make([]*sql.Conn, 6)
		for i := range conns {
			conns[i], err = b.Pool.Conn(t.Context())
			require.NoError(t, err)
		}
		for _, conn := range conns {
			require.NoError(t, conn.Close())
		}
		for _, socket := range sockets {
			_ = socket.Close()
		}

		_, err := db.ExecContext(t.Context(), writeLabel)

		require.NoError(t, err)
	}
}

func TestMySQLAutocommitOfAHandler(t *testing.T) {
	t.Parallel()
	onDrivers(t, "MySQL", func(t *testing.T, s subject) {
		deliver := s.subscribe(t, scripted(func(s *script) { s.exec("set autocommit = 0") }))

		require.NoError(t, errors.Join(deliver("1"), deliver("1")))

		s.requireIdle(t)
	})
}

func TestMySQLClaimThatWaitedLocksNoGap(t *testing.T) {
	t.Parallel()
	b := openMySQL(t, "innodb_lock_wait_timeout=20")
	began := time.Now()
	holder := claim(t, b, "1")
	usual := time.Since(began)
	waiter := make(chan idempotency.Tx)
	go func() {
		tx, _, _ := b.Claim(t.Context(), event)
		waiter <- tx
	}()
	awaitClaims(t, b, 1)
	b.Exec(t, fmt.Sprintf("do sleep(%f + 0.3)", usual.Seconds()))
	require.NoError(t, holder.Rollback(t.Context()))
	slow := <-waiter
	require.NotNil(t, slow)
	defer func() { require.NoError(t, slow.Rollback(t.Context())) }()

	require.NoError(t, claim(t, b, "2").Commit(t.Context(), nil))
}
