package drivertest

import (
	"context"
	"database/sql"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var event = idempotency.Claim{Key: idempotency.Key{SubscriberID: "shipping", EventID: "1"}, Topic: "orders"}

// onSQLite runs a test with each driver.
func onSQLite(t *testing.T, test func(t *testing.T, driver string)) {
	t.Helper()
	for _, driver := range []string{"sqlite", "sqlite3"} {
		t.Run(driver, func(t *testing.T) {
			t.Parallel()
			test(t, driver)
		})
	}
}

func TestErrorThatRollsBack(t *testing.T) {
	t.Parallel()
	onSQLite(t, func(t *testing.T, driver string) {
		b := openFile(t, driver)
		b.Exec(t, "create table label (id integer primary key); insert into label values (1)")
		tx, _, err := b.Claim(t.Context(), event)
		require.NoError(t, err)
		require.NoError(t, b.Write(t.Context(), tx.Raw(), "label"))

		require.Error(t, sqltest.Execute("insert or rollback into label values (1)")(t.Context(), tx.Raw()))
		require.Error(t, b.Write(t.Context(), tx.Raw(), "label"), "it would be committed by itself")
		err = tx.Commit(t.Context(), nil)

		require.Error(t, err)
		require.Equal(t, idempotency.FaultHandler, tx.Fault(err))
		effects, err := b.Effects(t.Context())
		require.NoError(t, err)
		require.Empty(t, effects)
	})
}

func TestErrorThatDoesNotRollBack(t *testing.T) {
	t.Parallel()
	onSQLite(t, func(t *testing.T, driver string) {
		b := openFile(t, driver)
		tx, _, err := b.Claim(t.Context(), event)
		require.NoError(t, err)

		require.Error(t, sqltest.Execute("insert into nothing values (1)")(t.Context(), tx.Raw()))
		require.NoError(t, b.Write(t.Context(), tx.Raw(), "label"))

		require.NoError(t, tx.Commit(t.Context(), nil))
	})
}

// TestAnotherProcess has the write lock, as a second instance of a service.
func TestAnotherProcess(t *testing.T) {
	t.Parallel()
	onSQLite(t, func(t *testing.T, driver string) {
		b := openFile(t, driver)
		beside := openDB(t, driver, "file:"+b.Identity(), 1)
		_, err := beside.ExecContext(t.Context(), "begin immediate")
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()
		_, _, err = b.Claim(ctx, event)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		claimed := make(chan error, 1)
		go func() {
			tx, _, err := b.Claim(t.Context(), event)
			claimed <- err
			if err == nil {
				claimed <- tx.Commit(t.Context(), nil)
			}
		}()

		_, err = beside.ExecContext(t.Context(), "commit")

		require.NoError(t, err)
		require.NoError(t, <-claimed)
		require.NoError(t, <-claimed)
	})
}

func TestDurability(t *testing.T) {
	t.Parallel()
	b := sqltest.Open(t, openDB(t, "sqlite", "file:"+filepath.Join(t.TempDir(), "test.db")+"?_pragma=journal_mode(WAL)&_pragma=synchronous(NORMAL)", 4), sqlstore.SQLite(), "")
	tx, _, err := b.Claim(t.Context(), event)
	require.NoError(t, err)
	var synchronous int

	require.NoError(t, tx.Raw().(*sql.Tx).QueryRowContext(t.Context(), "pragma synchronous").Scan(&synchronous))

	require.Equal(t, 2, synchronous, "a power failure must not lose the commit")
	require.NoError(t, tx.Commit(t.Context(), nil))
}

func TestHandlerLeavesTheConnectionReadOnly(t *testing.T) {
	t.Parallel()
	onSQLite(t, func(t *testing.T, driver string) {
		b := sqltest.Open(t, openDB(t, driver, ":memory:", 1), sqlstore.SQLite(), "")
		for _, eventID := range []string{"1", "2"} {
			tx, _, err := b.Claim(t.Context(), idempotency.Claim{Key: idempotency.Key{SubscriberID: "shipping", EventID: eventID}})
			require.NoError(t, err)
			require.NoError(t, sqltest.Execute("pragma query_only = on")(t.Context(), tx.Raw()))
			require.NoError(t, tx.Commit(t.Context(), nil))
		}
	})
}

func TestDatabaseInMemory(t *testing.T) {
	t.Parallel()
	onSQLite(t, func(t *testing.T, driver string) {
		db := openDB(t, driver, ":memory:", 2)
		require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.SQLite()))
		_, err := sqlstore.New(t.Context(), db, sqlstore.SQLite())
		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "db.SetMaxOpenConns(1)")

		first := sqltest.Open(t, openDB(t, driver, ":memory:", 1), sqlstore.SQLite(), "")
		second := sqltest.Open(t, openDB(t, driver, ":memory:", 1), sqlstore.SQLite(), "")

		require.NotEqual(t, first.Identity(), second.Identity())
		first.Exec(t, "create trigger fail before insert on idempotency_claim begin select raise(abort, 'fail'); end")
		_, _, err = first.Claim(t.Context(), event)
		require.ErrorContains(t, err, "fail")
		first.Exec(t, "drop trigger fail")
		tx, _, err := first.Claim(t.Context(), event)
		require.NoError(t, err, "the database survives a claim that failed")
		require.NoError(t, tx.Commit(t.Context(), nil))
	})
}

func TestIdentityOfAFile(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "test.db")
	link := filepath.Join(t.TempDir(), "link.db")
	b := sqltest.Open(t, openDB(t, "sqlite", "file:"+file, 2), sqlstore.SQLite(), "")
	require.NoError(t, os.Symlink(file, link))

	other, err := sqlstore.New(t.Context(), openDB(t, "sqlite3", "file:"+link, 2), sqlstore.SQLite())

	require.NoError(t, err)
	require.Equal(t, b.Identity(), other.Identity())
}

// TestUnversionedTables migrates tables as they were before they had versions.
func TestUnversionedTables(t *testing.T) {
	t.Parallel()
	db := openDB(t, "sqlite", "file:"+filepath.Join(t.TempDir(), "test.db"), 4)
	_, err := db.ExecContext(t.Context(), `
		create table idempotency_claim (subscriber_id text collate binary not null, event_id text collate binary not null,
			claimed_at text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')), topic text not null, fingerprint blob,
			primary key (subscriber_id, event_id)) without rowid;
		create table idempotency_produced_message (subscriber_id text collate binary not null, event_id text collate binary not null,
			position integer not null, uuid text not null, metadata blob not null, payload blob not null, primary key (subscriber_id, event_id, position));
		create index idempotency_claim_claimed_at on idempotency_claim (claimed_at);
		insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', '1', 'orders')`)
	require.NoError(t, err)
	_, err = sqlstore.New(t.Context(), db, sqlstore.SQLite())
	require.ErrorContains(t, err, "version 0, and 4 is needed; run Migrate")
	errs := make(chan error, 4)
	for range cap(errs) {
		go func() { errs <- sqlstore.Migrate(t.Context(), db, sqlstore.SQLite()) }()
	}
	for range cap(errs) {
		require.NoError(t, <-errs)
	}

	store, err := sqlstore.New(t.Context(), db, sqlstore.SQLite())

	require.NoError(t, err)
	_, record, err := store.Claim(t.Context(), event)
	require.NoError(t, err)
	require.NotNil(t, record)
}
