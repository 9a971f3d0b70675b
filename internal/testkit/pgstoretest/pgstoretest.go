// Package pgstoretest checks what stores on PostgreSQL promise beyond package storetest, which is public and for any engine.
package pgstoretest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// Store is a store in an empty schema.
type Store struct {
	idempotency.Store
	Schema string
	// Exec executes SQL in a handler's transaction.
	Exec func(ctx context.Context, tx any, sql string) error
	// ExecOnDriver is like Exec, but uses the driver's connection, where the store can't refuse COMMIT.
	ExecOnDriver func(ctx context.Context, tx any, sql string) error
}

// Open opens a store whose pool has the given configuration.
type Open func(t *testing.T, config *pgxpool.Config) Store

// Run runs the suite.
func Run(t *testing.T, open Open) {
	t.Helper()
	for _, test := range []struct {
		name string
		run  func(t *testing.T, open Open)
	}{
		{"HandlerLeavesSessionState", testSessionState},
		{"HandlerLeavesSettings", testSettings},
		{"HandlerLeavesLocks", testLocks},
		{"HandlerFailsBecauseOfTheSession", testReplacedSession},
		{"HandlerWaitsForItself", testSelfWait},
		{"ProducedMessagesAreStoredInAnyEncoding", testProducedEncoding},
		{"SynchronousCommitIsOnForTheCommit", testSynchronousCommit},
		{"VanishedHostsAreNoticed", testKeepAlive},
		{"ServerOnMacOSGetsNoKeepAlive", testNoKeepAliveOnMacOS},
		{"DeferredErrorIsARollback", testDeferredError},
		{"LostCommitAnswer", testLostCommit},
		{"EarlyCommitAndOutage", testEarlyCommitAndOutage},
		{"EarlyCommitOutlivesItsConnection", testEarlyCommitOutlivesItsConnection},
		{"SessionEndsInThePool", testSessionEndsInThePool},
		{"ServerThatDoesNotAnswer", testSilence},
		{"Fault", testFault},
		{"FaultOfADeadlock", testDeadlock},
		{"AnotherUniqueIndexMakesNoDuplicate", testAnotherIndex},
		{"KeyThatTheDatabaseCannotStore", testInvalidKey},
		{"HandlersThatAlsoUseThePool", testSecondConnection},
		{"CallsAfterAHandlerLeftSessionState", testCalls},
		{"Replay", func(t *testing.T, open Open) { pgtest.Simulate(t, func(t *testing.T) { testReplay(t, open) }) }},
		{"HotRowIsLogged", testHotRow},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			test.run(t, open)
		})
	}
}

type suite struct {
	Store
	beside *pgxpool.Pool
}

func setup(t *testing.T, open Open, config *pgxpool.Config) suite {
	t.Helper()
	return suite{open(t, config), pgtest.Pool(t, 2)}
}

// execute executes SQL on another connection. It puts the schema in the place of {schema}.
func (s suite) execute(t *testing.T, sql string) {
	t.Helper()
	_, err := s.beside.Exec(t.Context(), strings.ReplaceAll(sql, "{schema}", s.Schema))
	require.NoError(t, err)
}

func (s suite) handle(tx idempotency.Tx, sql string) error {
	return s.Exec(context.Background(), tx.Raw(), strings.ReplaceAll(sql, "{schema}", s.Schema))
}

// sessions counts the sessions that wait for an event or a type of event, such as Lock, in a statement that is like the pattern.
func (s suite) sessions(t *testing.T, waitsFor, pattern string) (n int) {
	t.Helper()
	const count = "select count(*) from pg_stat_activity where $1 in (wait_event, wait_event_type) and query like $2"
	require.NoError(t, s.beside.QueryRow(t.Context(), count, waitsFor, pattern).Scan(&n))
	return n
}

func claimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{SubscriberID: "shipping", EventID: eventID, Topic: "orders"}
}

func (s suite) requireNew(t *testing.T, eventID string) idempotency.Tx {
	t.Helper()
	tx, record, err := s.Claim(t.Context(), claimOf(eventID))
	require.NoError(t, err)
	require.Nil(t, record)
	t.Cleanup(func() { _ = tx.Rollback(context.Background()) })
	return tx
}

// testSessionState uses one connection, so that the next claim meets what the handler has left there.
func testSessionState(t *testing.T, open Open) {
	for name, test := range map[string]struct {
		statement string
		// mayFail allows one failure, after which the store replaces the connection.
		mayFail bool
	}{
		"SearchPath":         {statement: "set search_path to elsewhere"},
		"TemporaryTable":     {statement: "create temporary table idempotency_claim (subscriber_id text, event_id text, topic text, fingerprint bytea, primary key (subscriber_id, event_id))"},
		"LockTimeout":        {statement: "set lock_timeout to 1"},
		"ReadOnly":           {statement: "set session characteristics as transaction read only", mayFail: true},
		"Role":               {statement: "set role pg_monitor", mayFail: true},
		"ClientEncoding":     {statement: "set client_encoding to latin1"},
		"PreparedStatements": {statement: "deallocate all", mayFail: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := setup(t, open, pgtest.Config(t, 1))
			require.NoError(t, s.requireNew(t, "ß1").Commit(t.Context(), []*message.Message{message.NewMessage("1", nil)}))
			failures := 0
			claim := func(eventID string) (tx idempotency.Tx, record *idempotency.Record) {
				tx, record, err := s.Claim(t.Context(), claimOf(eventID))
				if err != nil {
					failures++
					tx, record, err = s.Claim(t.Context(), claimOf(eventID))
				}
				require.NoError(t, err)
				return tx, record
			}

			tx, _ := claim("ß2")
			require.NoError(t, s.handle(tx, test.statement))
			if err := tx.Commit(t.Context(), nil); err != nil {
				failures++
				require.Equal(t, idempotency.FaultDatabase, tx.Fault(err), "%v", err)
				tx, _ = claim("ß2")
				require.NoError(t, s.handle(tx, test.statement))
				require.NoError(t, tx.Commit(t.Context(), nil))
			}

			_, record := claim("ß1")
			require.NotNil(t, record, "claimed in another table")
			require.Len(t, record.Produced, 1)
			tx, _ = claim("ß3")
			require.NoError(t, tx.Commit(t.Context(), nil))
			require.NoError(t, s.DeleteProduced(t.Context(), []idempotency.Key{claimOf("ß1").Key}))
			if !test.mayFail {
				require.Zero(t, failures)
			}
		})
	}
}

// testProducedEncoding stores a message after the handler has changed how the server reads event IDs.
func testProducedEncoding(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	tx := s.requireNew(t, "Größe")
	require.NoError(t, s.handle(tx, "set local client_encoding to latin1"))
	require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage("Maß", nil)}))

	_, record, err := s.Claim(t.Context(), claimOf("Größe"))

	require.NoError(t, err)
	require.Len(t, record.Produced, 1)
	require.Equal(t, "Maß", record.Produced[0].UUID)
}

// testSynchronousCommit looks with a deferred trigger, which sees the setting in force at COMMIT.
func testSynchronousCommit(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.execute(t, `create table {schema}.seen (setting text);
		create table {schema}.label ();
		create function {schema}.look() returns trigger language plpgsql as $$
			begin insert into {schema}.seen values (current_setting('synchronous_commit')); return null; end $$;
		create constraint trigger look after insert on {schema}.label deferrable initially deferred for each row execute function {schema}.look()`)

	for i, statement := range []string{"set local synchronous_commit = off", "set synchronous_commit = off", "select 1", "set synchronous_commit = local"} {
		tx := s.requireNew(t, fmt.Sprint(i))
		require.NoError(t, s.handle(tx, statement))
		require.NoError(t, s.handle(tx, "insert into {schema}.label default values"))
		require.NoError(t, tx.Commit(t.Context(), nil))
	}

	rows, _ := s.beside.Query(t.Context(), "select setting from "+s.Schema+".seen")
	seen, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(t, err)
	require.Equal(t, []string{"on", "on", "on", "on"}, seen)
}

func testDeferredError(t *testing.T, open Open) {
	// The store's own check fails with 22012.
	for _, code := range []string{"23503", "22012"} {
		s := setup(t, open, pgtest.Config(t, 1))
		s.execute(t, `create table {schema}.label ();
			create function {schema}.fail() returns trigger language plpgsql as $$ begin raise exception 'deferred' using errcode = '`+code+`'; end $$;
			create constraint trigger fail after insert on {schema}.label deferrable initially deferred for each row execute function {schema}.fail()`)
		tx := s.requireNew(t, "1")
		require.NoError(t, s.handle(tx, "insert into {schema}.label default values"))

		err := tx.Commit(t.Context(), nil)

		var pgErr *pgconn.PgError
		require.ErrorAs(t, err, &pgErr)
		require.Equal(t, code, pgErr.Code)
		require.ErrorIs(t, err, idempotency.ErrRolledBack)
		require.NotErrorIs(t, err, idempotency.ErrTxEnded)
		require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
	}
}

// testLostCommit loses the answer to COMMIT, or the request.
func testLostCommit(t *testing.T, open Open) {
	for _, isApplied := range []bool{true, false} {
		w := &pgtest.Wire{}
		s := setup(t, open, w.Config(t, 1))
		require.NoError(t, s.requireNew(t, "warm").Commit(t.Context(), nil))
		tx := s.requireNew(t, "1")

		w.CutCommit(isApplied)
		err := tx.Commit(t.Context(), []*message.Message{message.NewMessage("1", nil)})

		require.Error(t, err)
		require.NotErrorIs(t, err, idempotency.ErrRolledBack)
		require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))
		// Claim waits until the server has noticed the lost connection.
		again, record, err := s.Claim(t.Context(), claimOf("1"))
		require.NoError(t, err)
		require.Equal(t, isApplied, record != nil)
		if isApplied {
			require.Len(t, record.Produced, 1)
			continue
		}
		require.NoError(t, again.Rollback(t.Context()))
	}
}

// testSilence leaves it to the caller's context to end the wait.
func testSilence(t *testing.T, open Open) {
	for name, end := range map[string]func(ctx context.Context, tx idempotency.Tx) error{
		"Commit":   func(ctx context.Context, tx idempotency.Tx) error { return tx.Commit(ctx, nil) },
		"Rollback": func(ctx context.Context, tx idempotency.Tx) error { return tx.Rollback(ctx) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := &pgtest.Wire{}
			tx := setup(t, open, w.Config(t, 1)).requireNew(t, "1")
			w.LoseNext()

			err := untilDeadline(t, w.HasLost, func(ctx context.Context) error { return end(ctx, tx) })

			require.Error(t, err)
			require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))
		})
	}
}

// testFault hides the errors of statements, as handlers do that wrap nothing.
func testFault(t *testing.T, open Open) {
	errHidden := errors.New("label was not printed")
	for name, test := range map[string]struct {
		sql  string
		want idempotency.Fault
	}{
		"Constraint":       {"insert into {schema}.label values (1)", idempotency.FaultHandler},
		"Syntax":           {"selekt 1", idempotency.FaultHandler},
		"StatementTimeout": {"set local statement_timeout = 1; select pg_sleep(10)", idempotency.FaultUnclear},
		"LockTimeout":      {"set local lock_timeout = 1; insert into {schema}.label values (2)", idempotency.FaultDatabase},
		"InternalError":    {"do $$ begin raise exception 'x' using errcode = 'XX000'; end $$", idempotency.FaultUnclear},
		"Shutdown":         {"select pg_terminate_backend(pg_backend_pid())", idempotency.FaultDatabase},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := setup(t, open, pgtest.Config(t, 1))
			s.execute(t, "create table {schema}.label (id int primary key); insert into {schema}.label values (1)")
			blocker, err := s.beside.Begin(t.Context())
			require.NoError(t, err)
			defer func() { _ = blocker.Rollback(context.Background()) }()
			_, err = blocker.Exec(t.Context(), "insert into "+s.Schema+".label values (2)")
			require.NoError(t, err)
			tx := s.requireNew(t, "1")

			require.Error(t, s.handle(tx, test.sql))
			_ = tx.Rollback(t.Context())

			require.Equal(t, test.want, tx.Fault(errHidden))
		})
	}
	// Drivers close the connection when the deadline of a statement passes.
	t.Run("OwnDeadline", func(t *testing.T) {
		t.Parallel()
		s := setup(t, open, pgtest.Config(t, 1))
		sleep := func(tx idempotency.Tx) error {
			statement := "select pg_sleep(600) -- " + rand.Text()
			isRunning := func() bool { return s.sessions(t, "PgSleep", statement) > 0 }
			return untilDeadline(t, isRunning, func(ctx context.Context) error { return s.Exec(ctx, tx.Raw(), statement) })
		}

		tx := s.requireNew(t, "1")
		require.Error(t, sleep(tx))
		_ = tx.Rollback(t.Context())
		require.Equal(t, idempotency.FaultUnclear, tx.Fault(errHidden))

		tx = s.requireNew(t, "1")
		require.Error(t, sleep(tx))
		// This commit stands for a handler that ignores the error.
		err := tx.Commit(t.Context(), nil)
		require.ErrorIs(t, err, idempotency.ErrRolledBack)
		require.Equal(t, idempotency.FaultUnclear, tx.Fault(err))
	})
	t.Run("StalePlan", func(t *testing.T) {
		t.Parallel()
		s := setup(t, open, pgtest.Config(t, 1))
		s.execute(t, "create table {schema}.label (id int)")
		tx := s.requireNew(t, "1")
		require.NoError(t, s.handle(tx, "prepare labels as select * from {schema}.label; execute labels"))
		require.NoError(t, tx.Commit(t.Context(), nil))
		tx = s.requireNew(t, "2")
		s.execute(t, "alter table {schema}.label add note text")

		require.Error(t, s.handle(tx, "execute labels"))
		require.NoError(t, tx.Rollback(t.Context()))

		require.Equal(t, idempotency.FaultDatabase, tx.Fault(errHidden))
	})
}

func testDeadlock(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 4))
	s.execute(t, "create table {schema}.label (id int); insert into {schema}.label values (1), (2)")
	const lock = "select from {schema}.label where id = %d for update"
	txs := []idempotency.Tx{s.requireNew(t, "1"), s.requireNew(t, "2")}
	require.NoError(t, s.handle(txs[0], fmt.Sprintf(lock, 1)))
	require.NoError(t, s.handle(txs[1], fmt.Sprintf(lock, 2)))

	errs := make([]error, 2)
	var both sync.WaitGroup
	for i, tx := range txs {
		both.Go(func() {
			errs[i] = s.handle(tx, fmt.Sprintf(lock, 2-i))
			_ = tx.Rollback(context.Background())
		})
	}
	both.Wait()

	// The server chooses.
	victim := 0
	if errs[0] == nil {
		victim = 1
	}
	require.Error(t, errs[victim])
	require.Equal(t, idempotency.FaultDatabase, txs[victim].Fault(errors.New("an error that hides the cause")))
}

func testAnotherIndex(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.execute(t, "create unique index on {schema}.idempotency_claim (topic)")
	require.NoError(t, s.requireNew(t, "1").Commit(t.Context(), nil))

	_, record, err := s.Claim(t.Context(), claimOf("2"))

	require.Nil(t, record)
	var pgErr *pgconn.PgError
	require.ErrorAs(t, err, &pgErr)
	require.Equal(t, "23505", pgErr.Code)
	require.NotErrorIs(t, err, idempotency.ErrInvalidKey)
}

func testInvalidKey(t *testing.T, open Open) {
	config := pgtest.Config(t, 2)
	config.ConnConfig.Database = pgtest.Database(t, "encoding latin1 locale 'C' template template0")
	config.ConnConfig.RuntimeParams["client_encoding"] = "UTF8"
	s := open(t, config)

	_, _, err := s.Claim(t.Context(), claimOf("order 😀"))
	require.ErrorIs(t, err, idempotency.ErrInvalidKey)

	tx, _, err := s.Claim(t.Context(), claimOf("Größe"))
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
}

// testSecondConnection lets as many handlers as possible hold their transactions. Each then takes another connection.
func testSecondConnection(t *testing.T, open Open) {
	const size = 4
	config := pgtest.Config(t, size)
	s := setup(t, open, config)
	claims := make(chan idempotency.Tx, size)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for i := range size {
		go func() {
			tx, _, _ := s.Claim(ctx, claimOf(fmt.Sprint(i)))
			claims <- tx
		}()
	}
	var open3 []idempotency.Tx
	for range size - 1 {
		open3 = append(open3, <-claims)
	}

	// Lookup needs another connection of the pool.
	_, err := s.Store.Store.(idempotency.Operator).Lookup(ctx, claimOf("1").Key)
	require.NoError(t, err)

	for _, tx := range open3 {
		require.NoError(t, tx.Commit(t.Context(), nil))
	}
	require.NoError(t, (<-claims).Commit(t.Context(), nil), "the last claim has waited")
}
