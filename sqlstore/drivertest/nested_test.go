package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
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
		var level sql.IsolationLevel
		var areSerializable []int
		deliver := s.subscribe(t, scripted(func(s *script) {
			s.inTx(level, func() {
				areSerializable = append(areSerializable, s.number("select (current_setting('transaction_isolation') = 'serializable')::int"))
			})
		}))

		for _, level = range []sql.IsolationLevel{sql.LevelSerializable, sql.LevelDefault} {
			require.NoError(t, deliver(level.String()))
		}

		require.Equal(t, []int{1, 0}, areSerializable)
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
	onDrivers(t, "pgx default mattn", func(t *testing.T, s subject) {
		begin := func(ctx context.Context) *sql.Tx {
			tx, err := s.DB().BeginTx(ctx, nil)
			require.NoError(t, err)
			t.Cleanup(func() { _ = tx.Rollback() })
			require.NoError(t, s.Write(ctx, tx, "undone"))
			return tx
		}

		forgotten := s.subscribe(t, scripted(func(s *script) { s.exec(writeLabel); begin(s.ctx) }))("1")
		forgottenEarly := s.subscribe(t, scripted(func(s *script) { begin(s.ctx); s.exec(writeLabel) }))("1")
		overlapping := s.subscribe(t, scripted(func(s *script) {
			first, second := begin(s.ctx), begin(s.ctx)
			require.NoError(t, first.Rollback())
			s.err = second.Commit()
		}))("1")

		require.NoError(t, forgotten)
		require.ErrorContains(t, forgottenEarly, "left a transaction open")
		require.ErrorContains(t, overlapping, "one after the other")
		requireEffects(t, s.Backend, map[string]int{"label": 1})
	})
}

func TestLimitOnDB(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx multi", func(t *testing.T, s subject) {
		s.createConcert(t)
		s.Pool.SetMaxOpenConns(0)
		s.DB().SetMaxOpenConns(2)
		deliver := s.subscribe(t, scripted(func(s *script) { s.exec("update concert set seats = seats + 1"); s.exec(writeLabel) }))

		require.NoError(t, deliver("first"))
		require.Equal(t, 2, s.Pool.Stats().MaxOpenConnections)
		var events sync.WaitGroup
		for i := range 10 {
			events.Go(func() { _ = deliver(fmt.Sprint(i)) })
		}
		events.Wait()

		requireEffects(t, s.Backend, map[string]int{"label": 11})
	})
}

func TestDeadConnectionsInThePool(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pq", func(t *testing.T, s subject) {
		for _, db := range []*sql.DB{s.Pool, s.DB()} {
			conns := make([]*sql.Conn, 6)
			for i := range conns {
				var err error
				conns[i], err = s.Pool.Conn(t.Context())
				require.NoError(t, err)
			}
			for _, conn := range conns {
				var pid, alive int
				if conn != conns[0] && conn.QueryRowContext(t.Context(), "select pg_backend_pid()").Scan(&pid) == nil {
					for alive = 1; alive > 0; {
						require.NoError(t, conns[0].QueryRowContext(t.Context(), "select count(pg_terminate_backend(pid)) from pg_stat_activity where pid = $1", pid).Scan(&alive))
					}
				}
			}
			for _, conn := range conns {
				_ = conn.Close()
			}

			_, err := db.ExecContext(t.Context(), writeLabel)

			require.NoError(t, err)
		}
	})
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
	b := openMySQL(t, "")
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
