package outboxtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// runOnSQLite runs the scenarios about SQLite's locks and files.
func runOnSQLite(t *testing.T, drivers dbtest.Drivers) {
	scenarios := dbtest.Scenarios{
		"LogsALockThatStays":        onFile(testLogsALockThatStays),
		"NeverReusesANumber":        onFile(testNeverReusesANumber),
		"NoticesAnotherFile":        onFile(testNoticesAnotherFile),
		"RefusesAReadOnlyFile":      onFile(testRefusesAReadOnlyFile),
		"MigratesInSeveralAtOnce":   onFile(testMigratesInSeveralAtOnce),
		"WaitsWithoutWriteAheadLog": onFile(testWaitsWithoutWriteAheadLog),
		"ShutdownEndsBesideALock":   onFile(testShutdownEndsBesideALock),
		"WorksInMemory":             testWorksInMemory,
	}
	for name, scenario := range map[string]func(t *testing.T, f file, key outbox.Option){
		"IdleTakesNoWriteLock":  testIdleTakesNoWriteLock,
		"WaitsForASlowHandler":  testWaitsForASlowHandler,
		"GetsItsTurn":           testGetsItsTurn,
		"LetsTheHolderFinish":   testLetsTheHolderFinish,
		"GoesOnAfterACrash":     testGoesOnAfterACrash,
		"SyncsBeforePublishing": testSyncsBeforePublishing,
	} {
		scenarios[name+"/total"] = onFile(func(t *testing.T, f file) { scenario(t, f, outbox.WithKey(nil)) })
		scenarios[name+"/keyed"] = onFile(func(t *testing.T, f file) { scenario(t, f, ByLetter) })
	}
	drivers.Run(t, scenarios)
}

// file is a database of SQLite. Its pools have no busy timeout, because drivers would spend that in real time.
type file struct {
	dbtest.Driver
	path string
}

func onFile(scenario func(t *testing.T, f file)) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) {
			f := file{d, filepath.Join(t.TempDir(), "test.db")}
			db := f.pool(t, "")
			dbtest.ExecuteAll(t, db, "pragma journal_mode = wal")
			require.NoError(t, db.Close())
			scenario(t, f)
		})
	}
}

// pool stands for a process.
func (f file) pool(t *testing.T, options string) *sql.DB {
	t.Helper()
	return dbtest.OpenDB(t, f.SQLName, "file:"+f.path+"?_pragma=busy_timeout(0)&_timeout=0&"+options, 4)
}

func (f file) store(t *testing.T) dbtest.Subject {
	t.Helper()
	s := dbtest.Subject{Backend: sqltest.Open(t, f.pool(t, ""), f.Dialect, "")}
	t.Cleanup(func() { require.NoError(t, s.DB().Close()) })
	return s
}

// lock lets another process begin a transaction. It first waits until the forwarders have finished theirs.
func (f file) lock(t *testing.T, begin string) (unlock func()) {
	t.Helper()
	synctest.Wait()
	conn, err := f.pool(t, "").Conn(t.Context())
	require.NoError(t, err)
	require.NoError(t, dbtest.ErrorOf(conn.ExecContext(t.Context(), begin)))
	unlock = sync.OnceFunc(func() {
		require.NoError(t, errors.Join(dbtest.ErrorOf(conn.ExecContext(context.Background(), "rollback")), conn.Close()))
	})
	t.Cleanup(unlock)
	return unlock
}

// newSlowBroker returns a broker that gets a message at once, but confirms it only after confirm is called.
func newSlowBroker(t *testing.T) (b *Broker, entered <-chan struct{}, confirm func()) {
	b, calls := NewBroker(), make(chan struct{}, 10)
	confirmed, confirm := context.WithCancel(t.Context())
	b.Refuse = func(*message.Message) error {
		calls <- struct{}{}
		<-confirmed.Done()
		return nil
	}
	return b, calls, confirm
}

// A forwarder that waited for the lock would keep its connection meanwhile.
func testIdleTakesNoWriteLock(t *testing.T, f file, key outbox.Option) {
	s := f.store(t)
	owner := outbox.WithOwner("shop")
	for _, name := range []string{"empty", ""} {
		// An outbox's very first start does write, to record its owner.
		first, err := outbox.OpenPublisher(t.Context(), s.Pool, NewBroker(), owner, outbox.WithName(name))
		require.NoError(t, err)
		first.Start(t.Context(), nil)
		require.NoError(t, first.Shutdown())
	}
	empty, leased := Open(t, s.Pool, key, owner, outbox.WithName("empty")), Open(t, s.Pool, key, owner)
	Publish(t, s.Pool, leased, "a1")
	s.Exec(t, "insert into idempotency_outbox_lease values (1, '9999')")
	f.lock(t, "begin immediate")

	Forward(t, empty, NewBroker())
	Forward(t, leased, NewBroker())

	for range 5 {
		<-time.After(time.Second)
		synctest.Wait()
		require.Zero(t, s.Pool.Stats().InUse)
	}
	require.Equal(t, 1, Backlog(t, Open(t, s.Pool, owner)), "a start needs no lock")
	require.Equal(t, "a1", Head(t, s, defaultTable).UUID)
	all, err := s.ListOutboxes(t.Context())
	require.NoError(t, err)
	require.Len(t, all, 2)
}

func testWaitsForASlowHandler(t *testing.T, f file, key outbox.Option) {
	s, log := f.store(t), &logtest.Log{}
	box := Open(t, s.DB(), key)
	Publish(t, s.DB(), box, "a1")
	broker, entered, confirm := newSlowBroker(t)
	ForwardWith(t, box, broker, log.Logger())
	await.Receive(t, entered)

	require.NoError(t, s.Subscribe(t, func(ctx context.Context, _ *sql.DB) error {
		confirm()
		<-time.After(5 * time.Minute)
		return box.Publish("labels", message.NewMessageWithContext(ctx, "a2", nil))
	})("1"))

	require.Equal(t, []string{"a1", "a2"}, broker.UUIDs(t, 2))
	AwaitEmpty(t, box)
	require.Empty(t, log.All())
}

// Two consumers pass the write lock to each other without a pause.
func testGetsItsTurn(t *testing.T, f file, key outbox.Option) {
	s := f.store(t)
	box := Open(t, s.DB(), key)
	Publish(t, s.DB(), box, "a1")
	busy, stop := context.WithCancel(t.Context())
	var consumers sync.WaitGroup
	defer consumers.Wait()
	defer stop()
	for range 2 {
		deliver := s.Subscribe(t, func(context.Context, *sql.DB) error {
			<-time.After(time.Second)
			return nil
		})
		consumers.Go(func() {
			for i := 0; busy.Err() == nil; i++ {
				if err := deliver(fmt.Sprint(i)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	synctest.Wait()

	RequireForwarded(t, box, "a1")
}

// The lease expires while a third process has the lock. The holder tries again later than its rival, as after a driver's sleep.
func testLetsTheHolderFinish(t *testing.T, f file, key outbox.Option) {
	db := f.pool(t, "")
	box, rival := Open(t, db, key), Open(t, f.pool(t, ""), key)
	Publish(t, db, box, "a1")
	broker, entered, confirm := newSlowBroker(t)
	Forward(t, box, broker)
	await.Receive(t, entered)
	synctest.Wait()
	dbtest.ExecuteAll(t, db, "update idempotency_outbox_lease set held_until = '2000'")
	unlock := f.lock(t, "begin immediate")
	Forward(t, rival, broker)
	<-time.After(1050 * time.Millisecond)

	unlock()
	<-time.After(100 * time.Millisecond)
	confirm()

	AwaitEmpty(t, box)
	require.Len(t, broker.Messages, 1)
}

func testGoesOnAfterACrash(t *testing.T, f file, key outbox.Option) {
	db := f.pool(t, "")
	box := Open(t, db, key)
	Publish(t, db, box, "a1")
	dbtest.ExecuteAll(t, db, "insert into idempotency_outbox_lease values (-1, '2000')")

	RequireForwarded(t, box, "a1")
}

// The service's own commit does not wait for the disk. The pool has one connection, so the test sees the setting of the lease's commit.
func testSyncsBeforePublishing(t *testing.T, f file, key outbox.Option) {
	const full = 2
	db := f.pool(t, "")
	db.SetMaxOpenConns(1)
	box := Open(t, db, key)
	dbtest.ExecuteAll(t, db, "pragma synchronous = normal")
	Publish(t, db, box, "a1")
	broker, entered, confirm := newSlowBroker(t)
	defer confirm()

	Forward(t, box, broker)
	await.Receive(t, entered)

	require.Equal(t, full, dbtest.SelectInt(t, db, "pragma synchronous"))
	require.Equal(t, 1, dbtest.SelectInt(t, db, "select count(*) from idempotency_outbox_lease"))
}

func testLogsALockThatStays(t *testing.T, f file) {
	db, broker, log := f.pool(t, ""), NewBroker(), &logtest.Log{}
	box := Open(t, db)
	Publish(t, db, box, "a1")
	unlock := f.lock(t, "begin immediate")

	ForwardWith(t, box, broker, log.Logger())

	log.Await(t, "cannot use its table", "locked")
	unlock()
	require.Equal(t, "a1", broker.Next(t).UUID)
}

func testNeverReusesANumber(t *testing.T, f file) {
	s := f.store(t)
	box := Open(t, s.Pool)
	Publish(t, s.Pool, box, "a1")
	number := Head(t, s, defaultTable).Number
	require.True(t, Discard(t, s, defaultTable, number))

	Publish(t, s.Pool, box, "a2")

	require.False(t, Discard(t, s, defaultTable, number))
}

// Each tenant has a file, and one bus serves all.
func testNoticesAnotherFile(t *testing.T, f file) {
	tenant := func() *sql.DB { return file{f.Driver, filepath.Join(t.TempDir(), "tenant.db")}.pool(t, "") }
	forwarded, forgotten, bare := tenant(), tenant(), tenant()
	log, broker := &logtest.Log{}, NewBroker()
	box := Open(t, f.pool(t, ""), outbox.WithLogger(log.Logger()))
	Open(t, forgotten)
	forwarded.SetMaxOpenConns(1)
	ForwardWith(t, box, NewBroker(), log.Logger())
	ForwardWith(t, Open(t, forwarded), broker, log.Logger())
	synctest.Wait()

	Publish(t, forwarded, box, "a1")
	require.Equal(t, "a1", broker.Next(t).UUID)
	require.Empty(t, log.All())

	Publish(t, forgotten, box, "a2")
	log.Await(t, "stored messages in another database", "tenant.db")

	tx, err := bare.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	err = box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "a3", nil))
	require.NoError(t, tx.Rollback())
	require.ErrorIs(t, err, idempotency.ErrSetup)
}

// Services often have a second pool for reads.
func testRefusesAReadOnlyFile(t *testing.T, f file) {
	Open(t, f.pool(t, ""))

	_, err := outbox.New(t.Context(), f.pool(t, "mode=ro"))

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "readonly")
}

func testMigratesInSeveralAtOnce(t *testing.T, f file) {
	errs := make([]error, 4)
	var instances sync.WaitGroup
	unlock := f.lock(t, "begin immediate")
	for i := range errs {
		db := f.pool(t, "")
		instances.Go(func() {
			errs[i] = dbtest.ErrorOf(outbox.OpenPublisher(t.Context(), db, NewBroker(), outbox.WithSchema("ignored")))
		})
	}
	synctest.Wait()

	unlock()
	instances.Wait()

	require.NoError(t, errors.Join(errs...))
}

// A writer keeps readers out then, and a reader keeps a writer from committing.
func testWaitsWithoutWriteAheadLog(t *testing.T, f file) {
	f.path += "-journaled"
	db, broker, log := f.pool(t, ""), NewBroker(), &logtest.Log{}
	box := Open(t, db)

	for _, begin := range []string{"begin exclusive", "begin; select count(*) from idempotency_outbox"} {
		Publish(t, db, box, "a1")
		publisher := box.NewPublisher(t, broker, outbox.WithLogger(log.Logger()))
		unlock := f.lock(t, begin)
		stop := Start(t, publisher)
		<-time.After(12 * time.Second)
		unlock()

		AwaitEmpty(t, box)
		stop()
	}

	require.Len(t, broker.Messages, 2)
	require.Empty(t, log.All())
}

// Two tests run at once. Each database is lost if its only connection closes.
func testWorksInMemory(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		log := &logtest.Log{}
		first, second := dbtest.OpenDB(t, d.SQLName, ":memory:", 1), dbtest.OpenDB(t, d.SQLName, ":memory:", 1)
		box, broker := Open(t, first), NewBroker()
		ForwardWith(t, Open(t, second), NewBroker(), log.Logger())
		stop := ForwardWith(t, box, broker, log.Logger())

		Publish(t, first, box, "a1")
		require.Equal(t, "a1", broker.Next(t).UUID)
		stop()

		require.Zero(t, Backlog(t, box))
		require.Empty(t, log.All())

		dbtest.ExecuteAll(t, first, "drop table idempotency_outbox")
		_, _, err := box.Backlog(t.Context())
		require.ErrorContains(t, err, "no such table")
		require.Zero(t, dbtest.SelectInt(t, first, "select count(*) from idempotency_outbox_lease"), "an error must not close the connection")

		_, err = outbox.OpenPublisher(t.Context(), dbtest.OpenDB(t, d.SQLName, ":memory:", 2), broker)
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "SetMaxOpenConns(1)")
	})
}
