package sqlstoretest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var levels = []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable}

func at(t *testing.T, s dbtest.Subject, level sql.IsolationLevel) dbtest.Subject {
	t.Helper()
	s.Backend = s.With(t, sqlstore.WithIsolation(level))
	return s
}

// levelOf returns the level that a handler has. MySQL does not report the level of a transaction, so it shows by what others may do.
func levelOf(s dbtest.Subject, in *script) sql.IsolationLevel {
	if s.Is("PostgreSQL") {
		return levels[in.number("select array_position('{read committed,repeatable read,serializable}', current_setting('transaction_isolation')) - 1")]
	}
	before := in.number(readConcert)
	other := &script{ctx: in.ctx, on: s.Pool}
	if other.number(readConcert + " for update nowait"); other.err != nil {
		return sql.LevelSerializable
	}
	if other.exec("update concert set seats = seats + 1"); in.number(readConcert) == before {
		return sql.LevelRepeatableRead
	}
	return sql.LevelReadCommitted
}

func testNamedLevelNeverChanges(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	createConcert(t, s)
	for _, named := range levels {
		for _, asked := range append([]sql.IsolationLevel{sql.LevelDefault}, levels...) {
			var got []sql.IsolationLevel

			// Without a named level, this handler would run again as Serializable.
			err := at(t, s, named).Subscribe(t, scripted(func(in *script) {
				got = append(got, levelOf(s, in))
				in.inTx(sql.LevelDefault, func() { in.number(countTickets) })
				in.inTx(asked, func() { in.number(countTickets) })
			}))("1")

			require.Equal(t, []sql.IsolationLevel{named}, got, "BeginTx asks for %s", asked)
			if asked > named {
				require.ErrorContains(t, err, "WithIsolation")
			} else {
				require.NoError(t, err)
			}
		}
	}
}

func testLevelsOfSingleSubscribers(t *testing.T, d dbtest.Driver) {
	// The events share a connection, so that a level that stayed in its session would show.
	s := d.OpenWithoutLevel(t, 2)
	createConcert(t, s)
	single := sqlstore.WithIsolation(sql.LevelSerializable, "sell", "refund")
	run := func(subscriberID, eventID string, opts ...sqlstore.Option) (level sql.IsolationLevel) {
		store, err := sqlstore.New(t.Context(), s.Pool, s.Dialect, opts...)
		require.NoError(t, err)
		defer func() { require.NoError(t, store.DB().Close()) }()
		idem, err := idempotency.New(store, idempotency.WithSubscriberID(subscriberID))
		require.NoError(t, err)
		_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return nil, scripted(func(in *script) { level = levelOf(s, in) })(msg.Context(), store.DB())
		})(message.NewMessage(eventID, nil))
		require.NoError(t, err)
		return level
	}
	ofPool := run("mail", "1")

	require.Equal(t, sql.LevelSerializable, run("sell", "2", single))
	require.Equal(t, ofPool, run("mail", "3", single))
	require.Equal(t, sql.LevelSerializable, run("refund", "4", single, sqlstore.WithIsolation(sql.LevelReadCommitted)))
	require.Equal(t, sql.LevelReadCommitted, run("mail", "5", single, sqlstore.WithIsolation(sql.LevelReadCommitted)))
}

// testSQLiteAcceptsALevel lets a service keep its options when its tests use SQLite.
func testSQLiteAcceptsALevel(t *testing.T, d dbtest.Driver) {
	s := at(t, d.Open(t), sql.LevelReadCommitted)

	err := s.Subscribe(t, scripted(func(s *script) { s.inTx(sql.LevelDefault, func() { s.exec(dbtest.WriteLabel) }) }))("1")

	require.NoError(t, err)
	dbtest.RequireEffects(t, s.Backend, map[string]int{"label": 1})
}

func testInvariantsAtTheirLevels(t *testing.T, d dbtest.Driver) { KeepInvariants(t, d.Open(t)) }

// KeepInvariants names the level that the guide gives for each program. It needs a database on which
// handlers run at once, which SQLite is not.
func KeepInvariants(t *testing.T, s dbtest.Subject) {
	t.Helper()
	createConcert(t, s)
	for _, i := range invariants {
		level := sql.LevelReadCommitted
		if i.name == "Serializable" || i.name == "GapLock" {
			level = sql.LevelSerializable
		}
		if s.Is(i.drivers) {
			t.Run(i.name, func(t *testing.T) { requireSold(t, at(t, s, level), i.tickets, i.buy) })
		}
	}
}

// testMySQLUnrelatedEventsRunOnce looks for a row with a rising ID and inserts it. Serializable would lock the gap at the end of the index.
func testMySQLUnrelatedEventsRunOnce(t *testing.T, d dbtest.Driver) {
	const events = 480
	s := at(t, d.OpenSmall(t, 17), sql.LevelReadCommitted)
	createConcert(t, s)
	var next, runs atomic.Int64
	deliver := s.Subscribe(t, scripted(func(s *script) {
		runs.Add(1)
		key, _ := idempotency.KeyFromContext(s.ctx)
		s.number(readConcert)
		s.inTx(sql.LevelDefault, func() {
			if s.number("select count(*) from seat where id = "+key.EventID) == 0 {
				s.exec("insert into seat values (" + key.EventID + ")")
			}
		})
	}))

	require.NoError(t, together(16, func(int) (err error) {
		for id := next.Add(1); id <= events && err == nil; id = next.Add(1) {
			err = deliver(fmt.Sprint(id))
		}
		return err
	}))

	require.EqualValues(t, events, runs.Load())
	require.Equal(t, events, dbtest.SelectInt(t, s.Pool, "select count(*) from seat"))
}

var asksForRetry = regexp.MustCompile("(?i)could not serialize|deadlock")

// retryingTx is what PostgreSQL's manual asks of a repository. It knows errors by their code and by their text, and gives up only so
// that a test that fails also ends.
func (s *script) retryingTx(tries *atomic.Int64, do func()) {
	for range 10 {
		tries.Add(1)
		if s.inTx(sql.LevelDefault, do); sqlstate.Of(s.err) != "40001" && !drivers.IsDeadlock(s.err) && !asksForRetry.MatchString(fmt.Sprint(s.err)) {
			return
		}
		s.err = nil
	}
	s.err = idempotency.Permanent(errors.New("the retry loop cannot succeed"))
}

func testRetryLoopEndsAfterASerializationFailure(t *testing.T, d dbtest.Driver) {
	s := at(t, d.Open(t), sql.LevelSerializable)
	createConcert(t, s)
	const takeSeat = "update concert set seats = seats - 1"
	rival := sync.OnceFunc(func() { s.Exec(t, takeSeat) })
	var tries atomic.Int64

	err := s.Subscribe(t, scripted(func(s *script) {
		rival()
		s.retryingTx(&tries, func() { s.exec(takeSeat) })
	}))("1")

	require.NoError(t, err)
	require.EqualValues(t, 3, tries.Load(), "one fails, one is refused, and one succeeds in the next attempt")
	require.Zero(t, dbtest.SelectInt(t, s.Pool, readConcert))
}

// testRetryLoopEndsAfterADeadlock has two handlers that lock a row before their loops begin. On the pool, those locks would be gone by then.
func testRetryLoopEndsAfterADeadlock(t *testing.T, d dbtest.Driver) {
	s := at(t, d.Open(t), sql.LevelReadCommitted)
	createConcert(t, s)
	s.Exec(t, "insert into concert values (0, 2)")
	var met sync.WaitGroup
	met.Add(2)
	var tries atomic.Int64

	require.NoError(t, together(2, func(i int) error {
		meet := sync.OnceFunc(func() { met.Done(); met.Wait() })
		return s.Subscribe(t, func(ctx context.Context, db *sql.DB) error {
			s := &script{ctx: ctx, db: db, on: db}
			s.exec(fmt.Sprint("update concert set seats = seats - 1 where id = ", i))
			meet()
			s.retryingTx(&tries, func() { s.exec(fmt.Sprint("update concert set seats = seats - 1 where id = ", 1-i)) })
			return s.err
		})("1")
	}))

	require.Less(t, tries.Load(), int64(10))
	require.Zero(t, dbtest.SelectInt(t, s.Pool, "select sum(seats) from concert"))
}

// testErrorsThatASavepointCuresKeepTheAttempt has SQL that reports a stale version with the code of a serialization failure.
func testErrorsThatASavepointCuresKeepTheAttempt(t *testing.T, d dbtest.Driver) {
	s, runs := d.Open(t), 0

	err := s.Subscribe(t, scripted(func(s *script) {
		runs++
		for _, condition := range []string{"serialization_failure", "deadlock_detected"} {
			if runs == 1 {
				s.inTx(sql.LevelDefault, func() { s.exec("do $$ begin raise " + condition + "; end $$") })
				s.err = nil
			}
		}
	}))("1")

	require.NoError(t, err)
	require.Equal(t, 1, runs)
}

// together runs n goroutines, and returns their errors.
func together(n int, run func(i int) error) error {
	errs := make([]error, n)
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { errs[i] = run(i) })
	}
	all.Wait()
	return errors.Join(errs...)
}
