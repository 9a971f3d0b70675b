// Package sqlite runs services on SQLite, whose database is a file with one writer at a time.
package sqlite_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// newFile returns the address of a database that does not exist yet.
func newFile(t *testing.T) string {
	t.Helper()
	return "file:" + filepath.Join(t.TempDir(), "test.db")
}

// openDB returns a pool that is closed with the test.
func openDB(t *testing.T, source string, size int) *sql.DB {
	t.Helper()
	db, err := sql.Open("sqlite", source)
	require.NoError(t, err)
	db.SetMaxOpenConns(size)
	db.SetMaxIdleConns(size)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

func setup(t *testing.T, source string, size int) sqltest.Backend {
	t.Helper()
	b := sqltest.Open(t, openDB(t, source, size), sqlstore.SQLite(), "")
	t.Cleanup(func() { require.NoError(t, b.DB().Close()) })
	return b
}

func requireEffects(t *testing.T, b sqltest.Backend, want map[string]int) {
	t.Helper()
	effects, err := b.Effects(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, effects)
}

var claim = idempotency.Claim{SubscriberID: "shipping", EventID: "1"}

func TestService(t *testing.T) {
	t.Parallel()
	const events = 10
	b, channel := setup(t, newFile(t), 8), gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil)
	labels := sqlx.NewDb(b.DB(), "sqlite")
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{CloseTimeout: await.Patience}, watermill.NopLogger{})
	require.NoError(t, err)
	poison, err := middleware.PoisonQueue(channel, "dead")
	require.NoError(t, err)
	idem.Install(router)
	router.AddMiddleware(middleware.Recoverer, poison)
	var tried sync.Map
	for _, name := range []string{"create-label", "notify", "bill"} { // they write at the same time
		router.AddConsumerHandler(name, "orders", channel, func(msg *message.Message) error {
			_, err := labels.NamedExecContext(msg.Context(), "insert into effect values (:name)", map[string]any{"name": name + " " + msg.UUID})
			if _, again := tried.LoadOrStore(name+msg.UUID, true); !again {
				return errors.Join(err, errors.New("out of paper"))
			}
			return err
		})
	}
	done := make(chan error, 1)
	go func() { done <- router.Run(context.WithoutCancel(t.Context())) }()
	<-router.Running()

	want := make(map[string]int)
	for i := range events {
		msg := message.NewMessage(fmt.Sprint(i), nil)
		require.NoError(t, channel.Publish("orders", msg, msg.Copy()))
		for _, name := range []string{"create-label", "notify", "bill"} {
			want[name+" "+msg.UUID] = 1
		}
	}

	await.True(t, func() bool {
		effects, err := b.Effects(t.Context())
		return err == nil && len(effects) == len(want)
	})
	require.NoError(t, router.Close())
	require.NoError(t, <-done)
	requireEffects(t, b, want)
}

// Another process may hold the write lock for longer than the busy timeout.
func TestClaimWaitsForTheWriteLock(t *testing.T) {
	t.Parallel()
	source := newFile(t)
	b := setup(t, source+"?_pragma=busy_timeout(1)", 2)
	// The other process needs a busy timeout, because each try of the claim reads for a moment, which makes a COMMIT fail.
	patient := fmt.Sprintf("%s?_pragma=busy_timeout(%d)", source, await.Patience.Milliseconds())
	other, err := openDB(t, patient, 1).BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, b.Write(t.Context(), other, "of another process"))

	claimed := make(chan error, 1)
	go func() {
		tx, _, err := b.Claim(t.Context(), claim)
		if err == nil {
			err = tx.Commit(t.Context(), nil)
		}
		claimed <- err
	}()
	select {
	case err := <-claimed:
		require.FailNow(t, "the claim did not wait", "%v", err)
	case <-time.After(50 * time.Millisecond):
	}
	require.NoError(t, other.Commit())

	require.NoError(t, <-claimed)
}

// Without WAL, COMMIT fails while another process reads.
func TestCommitFailsBecauseOfAReader(t *testing.T) {
	t.Parallel()
	source := newFile(t)
	b := setup(t, source, 1)
	tx, _, err := b.Claim(t.Context(), claim)
	require.NoError(t, err)
	reader, err := openDB(t, source, 1).BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, reader.QueryRowContext(t.Context(), "select count(*) from effect").Scan(new(int)))

	err = tx.Commit(t.Context(), nil)

	require.ErrorIs(t, err, idempotency.ErrRolledBack)
	require.Equal(t, idempotency.FaultDatabase, tx.Fault(err))
	require.NoError(t, reader.Rollback())
}

func TestSessionStateOfAHandler(t *testing.T) {
	t.Parallel()
	b := setup(t, newFile(t), 1) // the same connection each time
	for _, statement := range []string{
		"create temporary table idempotency_claim (subscriber_id, event_id, topic, fingerprint, claimed_at, primary key (subscriber_id, event_id))",
		"savepoint left_open",
	} {
		c := claim
		c.EventID = statement
		tx, _, err := b.Claim(t.Context(), c)
		require.NoError(t, err)
		require.NoError(t, sqltest.Execute(statement)(t.Context(), tx.Raw()))
		require.NoError(t, tx.Commit(t.Context(), nil))

		_, record, err := b.Claim(t.Context(), c)

		require.NoError(t, err)
		require.NotNil(t, record, statement)
	}
}

// An instance that migrates a new file may be one of many.
func TestMigrateInManyInstances(t *testing.T) {
	t.Parallel()
	source := newFile(t)
	errs := make(chan error, 8)
	for range cap(errs) {
		db := openDB(t, source, 1)
		go func() {
			err := sqlstore.Migrate(t.Context(), db, sqlstore.SQLite())
			if err == nil {
				_, err = sqlstore.New(t.Context(), db, sqlstore.SQLite())
			}
			errs <- err
		}()
	}
	for range cap(errs) {
		require.NoError(t, <-errs)
	}
}

// A database in memory belongs to one connection.
func TestInMemory(t *testing.T) {
	t.Parallel()
	b := setup(t, ":memory:", 1)
	tx, _, err := b.Claim(t.Context(), claim)
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
	_, record, err := b.Claim(t.Context(), claim)
	require.NoError(t, err)
	require.NotNil(t, record)

	_, err = sqlstore.New(t.Context(), openDB(t, ":memory:", 2), sqlstore.SQLite())

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "call db.SetMaxOpenConns(1)")

	const shared = "file:shared-pool?mode=memory&cache=shared"
	_, err = sqlstore.Open(t.Context(), openDB(t, shared, 3), sqlstore.SQLite())
	require.ErrorContains(t, err, "with cache=shared, lock each other out")

	_, err = sqlstore.Open(t.Context(), openDB(t, shared, 1), sqlstore.SQLite())
	require.NoError(t, err)
}
