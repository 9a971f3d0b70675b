package sqlstoretest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
)

// script runs statements until one fails.
type script struct {
	ctx context.Context
	db  *sql.DB
	on  interface {
		ExecContext(ctx context.Context, text string, args ...any) (sql.Result, error)
		QueryRowContext(ctx context.Context, text string, args ...any) *sql.Row
	}
	err error
}

func scripted(run func(s *script)) dbtest.Repository {
	return func(ctx context.Context, db *sql.DB) error {
		s := &script{ctx: ctx, db: db, on: db}
		run(s)
		return s.err
	}
}

func (s *script) number(text string) (n int) {
	if s.err == nil {
		s.err = s.on.QueryRowContext(s.ctx, text).Scan(&n)
	}
	return n
}

func (s *script) exec(text string) (affected int64) {
	var result sql.Result
	if s.err == nil {
		result, s.err = s.on.ExecContext(s.ctx, text)
	}
	if s.err == nil {
		affected, s.err = result.RowsAffected()
	}
	return affected
}

// execOnDriver is like exec, but the store doesn't see the statement.
func (s *script) execOnDriver(text string) {
	if s.err == nil {
		s.err = sqltest.ExecOnDriver(s.ctx, s.db, text)
	}
}

func (s *script) inTx(level sql.IsolationLevel, do func()) {
	var tx *sql.Tx
	if s.err == nil {
		tx, s.err = s.db.BeginTx(s.ctx, &sql.TxOptions{Isolation: level})
	}
	if s.err != nil {
		return
	}
	defer func() { s.on, _ = s.db, tx.Rollback() }()
	s.on = tx
	if do(); s.err == nil {
		s.err = tx.Commit()
	}
}

const (
	readConcert  = "select seats from concert where id = 1"
	countTickets = "select count(*) from ticket where concert = 1"
	sellTicket   = "insert into ticket values (1)"
)

func (s *script) lockThenCount() {
	if s.number(readConcert+" for update") > s.number(countTickets) {
		s.exec(sellTicket)
	}
}

// invariants are programs that four buyers run at once, for two seats. All have read before the first one passes meet.
var invariants = []struct {
	name, drivers string
	tickets       int
	buy           func(s *script, meet func())
}{
	{"LockThenCount", "", 2, func(s *script, meet func()) {
		s.number(readConcert)
		meet()
		s.inTx(sql.LevelDefault, s.lockThenCount)
	}},
	{"TwoTransactions", "", 2, func(s *script, meet func()) {
		s.inTx(sql.LevelDefault, func() { s.number(readConcert) })
		meet()
		s.inTx(sql.LevelDefault, s.lockThenCount)
	}},
	{"ReadCommitted", "", 2, func(s *script, meet func()) {
		s.inTx(sql.LevelReadCommitted, func() {
			s.number(readConcert)
			meet()
			s.lockThenCount()
		})
	}},
	{"Serializable", "", 2, func(s *script, meet func()) {
		s.inTx(sql.LevelSerializable, func() {
			sold := s.number(countTickets)
			if meet(); sold < 2 {
				s.exec(sellTicket)
			}
		})
	}},
	{"GapLock", "MySQL", 1, func(s *script, meet func()) {
		s.number(readConcert)
		s.inTx(sql.LevelDefault, func() {
			sold := s.number(countTickets + " for update")
			if meet(); sold == 0 {
				s.exec(sellTicket)
			}
		})
	}},
	{"VersionCheck", "", 2, versionCheck(func(*script) {})},
	{"VersionCheckThatLogs", "", 2, versionCheck(func(s *script) { s.exec(dbtest.WriteLabel) })},
	{"Upsert", "MySQL", 4, upsert("on duplicate key update id = id")},
	{"Upsert", "PostgreSQL", 4, upsert("on conflict do nothing")},
	{"SkipLocked", "", 4, func(s *script, meet func()) {
		s.number("select count(*) from seat")
		s.inTx(sql.LevelDefault, func() {
			seat := s.number("select id from seat order by id limit 1 for update skip locked")
			meet()
			if s.exec(fmt.Sprint("delete from seat where id = ", seat)) == 1 {
				s.exec(sellTicket)
			}
		})
	}},
}

func versionCheck(onConflict func(s *script)) func(s *script, meet func()) {
	return func(s *script, meet func()) {
		for range 10 {
			seats := s.number(readConcert)
			if meet(); seats == 0 {
				return
			}
			if s.exec(fmt.Sprint("update concert set seats = seats - 1 where id = 1 and seats = ", seats)) == 1 {
				s.exec(sellTicket)
				return
			}
			onConflict(s)
		}
		s.err = errors.Join(s.err, errors.New("the version stays old"))
	}
}

func upsert(clause string) func(s *script, meet func()) {
	return func(s *script, meet func()) {
		s.number(readConcert)
		meet()
		s.exec("insert into concert values (2, 1) " + clause)
		s.number("select seats from concert where id = 2")
		s.exec(sellTicket)
	}
}

// testInvariants names no level. On MySQL, that takes a pool at Read Committed, which has no gap locks.
func testInvariants(t *testing.T, d dbtest.Driver) {
	s := d.OpenWithoutLevel(t, 16)
	createConcert(t, s)
	for _, i := range invariants {
		if s.Is(i.drivers) && i.name != "GapLock" {
			t.Run(i.name, func(t *testing.T) { requireSold(t, s, i.tickets, i.buy) })
		}
	}
}

func createConcert(t *testing.T, s dbtest.Subject) {
	t.Helper()
	s.Exec(t, "create table concert (id integer primary key, seats integer)")
	s.Exec(t, "create table seat (id integer primary key)")
	s.Exec(t, "create table ticket (concert integer)")
	s.Exec(t, "create index of_concert on ticket (concert)")
	s.Exec(t, "insert into concert values (1, 2)")
}

// requireSold runs four buyers, of which none, two and all are handlers. The others use the pool.
func requireSold(t *testing.T, s dbtest.Subject, want int, buy func(s *script, meet func())) {
	t.Helper()
	const buyers = 4
	for _, handlers := range []int{0, 2, buyers} {
		for _, statement := range []string{
			"delete from concert", "delete from ticket", "delete from seat", "insert into concert values (1, 2)", "insert into seat values (1), (2), (3), (4)",
		} {
			s.Exec(t, statement)
		}
		var met sync.WaitGroup
		met.Add(buyers)

		err := together(buyers, func(i int) (err error) {
			meet := sync.OnceFunc(func() { met.Done(); met.Wait() })
			defer meet()
			run := scripted(func(s *script) { buy(s, meet) })
			if i < handlers {
				return s.Subscribe(t, run)("1")
			}
			for err = run(t.Context(), s.Pool); sqlstate.Fault(err) == idempotency.FaultDatabase; {
				err = run(t.Context(), s.Pool)
			}
			return err
		})

		require.NoError(t, err, "with %d handlers", handlers)
		var sold int
		require.NoError(t, s.Pool.QueryRowContext(t.Context(), countTickets).Scan(&sold))
		require.Equal(t, want, sold, "with %d handlers", handlers)
	}
}
