package drivertest

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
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
			"an upsert that writes before it looks": {"MySQL", 4, func(s *script) {
				s.number(readConcert)
				s.exec("insert ignore into concert values (1, 2)")
				s.exec(sellTicket)
				if s.number("select id from seat"); errors.Is(s.err, sql.ErrNoRows) {
					s.err = nil
				}
			}},
			"a version check that deletes": {"MySQL", 4, func(s *script) { s.number(readConcert); s.exec("delete from seat"); s.number(readConcert) }},
			"a hidden error":               {"", 4, func(s *script) { s.inTx(sql.LevelSerializable, s.lockThenCount); s.err = nil }},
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
		var key idempotency.Key
		log := logtest.Default()
		deliver := s.subscribe(t, scripted(func(s *script) { key, _ = idempotency.KeyFromContext(s.ctx); handler(s) }))

		for i, next := range []func(s *script){high, low, high, note} {
			handler = next
			require.NoError(t, deliver(fmt.Sprint(i)))
		}

		requireEffects(t, s.Backend, map[string]int{"serializable": 2, "read committed": 2})
		require.Len(t, log.With("events now run as Serializable", key.SubscriberID), 1)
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

func TestSavepointsAsSQL(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx multi mattn", func(t *testing.T, s subject) {
		const dropped, kept = "beside its transaction", ""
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
				if program = strings.ReplaceAll(program, "write", writeLabel); !s.is("MySQL") {
					program = strings.ReplaceAll(program, "`", `"`)
				}

				err := s.subscribe(t, scripted(func(s *script) {
					s.inTx(0, func() {
						for statement := range strings.SplitSeq(program, ", ") {
							if statement == "beside" {
								require.NoError(t, errorOf(s.db.ExecContext(s.ctx, writeLabel)))
							} else {
								s.exec(statement)
							}
						}
					})
				}))("1")

				if want == kept {
					require.NoError(t, err, program)
					requireEffects(t, s.Backend, map[string]int{"label": 1})
				} else {
					require.ErrorContains(t, err, want, program)
					requireEffects(t, s.Backend, map[string]int{})
				}
			}
		}
	})
}

func TestNestedTransactionsOfGORM(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx MySQL-default mattn", func(t *testing.T, s subject) {
		database, _, _ := strings.Cut(s.name, "-")
		orm, err := gorm.Open(engines[database].gorm(s.DB()))
		require.NoError(t, err)

		err = s.subscribe(t, func(ctx context.Context, db *sql.DB) error {
			return orm.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				for _, result := range []error{nil, io.EOF, nil, io.EOF} {
					err := tx.Transaction(func(tx *gorm.DB) error { return cmp.Or(tx.Create(&label{Name: "nested"}).Error, result) })
					require.Equal(t, result, err)
					require.NoError(t, errorOf(db.ExecContext(ctx, writeLabel)))
				}
				return nil
			})
		})("1")

		require.NoError(t, err)
		requireEffects(t, s.Backend, map[string]int{"nested": 2, "label": 4})
	})
}

func TestKeptConn(t *testing.T) {
	// The log line has no name that sets it apart from those of parallel tests.
	s, log := subject{openFile(t, "sqlite"), "SQLite"}, logtest.Default()
	defer func() { require.NoError(t, s.DB().Close()) }()
	keep := func() *sql.Conn {
		conn, err := s.DB().Conn(t.Context())
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, conn.Close()) })
		return conn
	}
	const line = "first used without the message's context"
	before, conn := len(log.With(line)), keep()
	statement := writeLabel
	deliver := s.subscribe(t, func(ctx context.Context, _ *sql.DB) error { return errorOf(conn.ExecContext(ctx, statement)) })

	require.NoError(t, deliver("1"))
	require.ErrorIs(t, deliver("2"), idempotency.ErrTxEnded)
	require.Len(t, log.With(line), before)

	conn, statement = keep(), "select * from own"
	require.NoError(t, errorOf(conn.ExecContext(t.Context(), "create temp table own (n integer)")))
	require.NoError(t, errors.Join(deliver("3"), deliver("4")))
	require.Len(t, log.With(line), before+1)
}

func TestConnOfARunningEvent(t *testing.T) {
	t.Parallel()
	onDrivers(t, "pgx", func(t *testing.T, s subject) {
		var conn *sql.Conn
		write := func(ctx context.Context, _ *sql.DB) error { return errorOf(conn.ExecContext(ctx, writeLabel)) }
		deliverOther := s.subscribe(t, write)

		err := s.subscribe(t, func(ctx context.Context, db *sql.DB) (err error) {
			conn, err = db.Conn(ctx)
			require.NoError(t, err)
			require.NoError(t, write(ctx, db))
			require.ErrorContains(t, deliverOther("2"), "belongs to another event")
			return conn.Close()
		})("1")

		require.NoError(t, err)
		requireEffects(t, s.Backend, map[string]int{"label": 1})
	})
}

func TestLimitOnDB(t *testing.T) {
	t.Parallel()
	const line = "limits on store.DB() are ignored"
	log := logtest.Default()
	var lines atomic.Int64
	lines.Store(int64(len(log.With(line))))
	t.Cleanup(func() {
		// After parallel subtests, FailNow would hide which test has failed.
		if got := log.With(line); len(got) != int(lines.Load()) {
			t.Errorf("want one line for each store, got %q", got)
		}
	})
	onDrivers(t, "pgx multi", func(t *testing.T, s subject) {
		lines.Add(1)
		s.createConcert(t)
		s.DB().SetMaxOpenConns(2)
		deliver := s.subscribe(t, scripted(func(s *script) { s.exec("update concert set seats = seats + 1"); s.exec(writeLabel) }))

		require.NoError(t, deliver("first"))
		require.Zero(t, s.DB().Stats().MaxOpenConnections)
		s.DB().SetMaxOpenConns(2)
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
