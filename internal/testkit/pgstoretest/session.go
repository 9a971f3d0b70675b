package pgstoretest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// testSettings runs in the modes of pgx that package storetest does not cover with these settings.
func testSettings(t *testing.T, open Open) {
	for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeCacheStatement, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol} {
		t.Run(mode.String(), func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 1)
			config.ConnConfig.DefaultQueryExecMode = mode
			TestSettings(t, open(t, config))
		})
	}
}

// TestSettings reads everything on a session whose settings change how the server formats it. The pool has one connection.
func TestSettings(t *testing.T, store Store) {
	t.Helper()
	s := suite{Store: store}
	set := s.requireNew(t, "settings")
	for _, setting := range []string{
		"bytea_output = escape", "datestyle = 'German'", "timezone = 'Asia/Kathmandu'", "intervalstyle = postgres_verbose", "extra_float_digits = -15",
	} {
		require.NoError(t, s.handle(set, "set "+setting))
	}
	require.NoError(t, set.Commit(t.Context(), nil))
	c := claimOf("1")
	c.Fingerprint = []byte("\\ \x00\xff")
	tx, _, err := s.Claim(t.Context(), c)
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage(`"1\`, []byte("\\ \x00\xff"))}))

	_, record, err := s.Claim(t.Context(), c)

	require.NoError(t, err)
	require.Equal(t, c.Fingerprint, record.Fingerprint)
	require.Equal(t, `"1\`, record.Produced[0].UUID)
	require.Equal(t, "\\ \x00\xff", string(record.Produced[0].Payload))
	requireNow := func(at time.Time) {
		t.Helper()
		require.WithinDuration(t, time.Now(), at, time.Minute)
	}
	requireNow(record.ClaimedAt)

	operator := s.Store.Store.(idempotency.Operator)
	events, err := operator.Unpublished(t.Context(), "", -time.Hour, 10)
	require.NoError(t, err)
	requireNow(events[0].ClaimedAt)
	stats, err := operator.Stats(t.Context())
	require.NoError(t, err)
	requireNow(stats[0].Oldest)
	requireNow(stats[0].Newest)
	requireNow(stats[0].OldestUnpublished)
	activity, err := operator.Activity(t.Context(), "shipping", time.Hour, 2)
	require.NoError(t, err)
	require.EqualValues(t, 2, activity[1])
	_, err = s.Store.Store.(idempotency.CallLedger).BeginCall(t.Context(), idempotency.CallIntent{Name: "capture", Key: "1"})
	require.NoError(t, err)
	calls, err := operator.OpenCalls(t.Context(), "", -time.Hour, 10)
	require.NoError(t, err)
	requireNow(calls[0].BegunAt)
	deleted, err := operator.Purge(t.Context(), "shipping", time.Hour)
	require.NoError(t, err)
	require.Zero(t, deleted)
	deleted, err = operator.Purge(t.Context(), "shipping", -time.Hour)
	require.NoError(t, err)
	require.EqualValues(t, 1, deleted, "the other event has an unpublished message")
}

// testLocks takes a session-level lock in handlers that fail before they release it.
func testLocks(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.execute(t, `create table {schema}.label ();
		create function {schema}.fail() returns trigger language plpgsql as $$ begin raise exception 'deferred'; end $$;
		create constraint trigger fail after insert on {schema}.label deferrable initially deferred for each row execute function {schema}.fail()`)
	for name, end := range map[string]func(tx idempotency.Tx){
		"Rollback": func(tx idempotency.Tx) { require.NoError(t, tx.Rollback(t.Context())) },
		"Aborted": func(tx idempotency.Tx) {
			require.Error(t, s.handle(tx, "select 1/0"))
			require.Error(t, tx.Commit(t.Context(), nil))
		},
		"FailedCommit": func(tx idempotency.Tx) {
			require.NoError(t, s.handle(tx, "insert into {schema}.label default values"))
			require.Error(t, tx.Commit(t.Context(), nil))
		},
	} {
		tx := s.requireNew(t, name)
		require.NoError(t, s.handle(tx, "select pg_advisory_lock(hashtext('{schema}'))"))

		end(tx)

		var isFree bool
		require.NoError(t, s.beside.QueryRow(t.Context(), "select pg_try_advisory_xact_lock(hashtext($1))", s.Schema).Scan(&isFree))
		require.True(t, isFree, name)
	}
}

// testReplacedSession lets a handler fail because of what an earlier one has left. Its next attempt must not.
func testReplacedSession(t *testing.T, open Open) {
	for left, statement := range map[string]string{
		"create temporary table batch ()": "create temporary table batch () on commit drop",
		"set role pg_monitor":             "select from pg_authid",
		"set search_path to elsewhere":    "do $$ begin if current_schema() is null then raise undefined_table; end if; end $$",
	} {
		s := setup(t, open, pgtest.Config(t, 1))
		s.execute(t, "grant usage on schema {schema} to pg_monitor; grant select, insert, delete on all tables in schema {schema} to pg_monitor")
		tx := s.requireNew(t, "1")
		require.NoError(t, s.handle(tx, left))
		require.NoError(t, tx.Commit(t.Context(), nil))
		tx = s.requireNew(t, "2")
		require.Error(t, s.handle(tx, statement))
		require.NoError(t, tx.Rollback(t.Context()))

		tx = s.requireNew(t, "2")

		require.NoError(t, s.handle(tx, statement), left)
		require.NoError(t, tx.Commit(t.Context(), nil))
	}
}

// testSelfWait waits on a second connection for a lock of the handler's transaction.
func testSelfWait(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 4))
	s.execute(t, "create table {schema}.label (id int primary key)")
	tx := s.requireNew(t, "1")
	insert := "insert into " + s.Schema + ".label values (1)"
	require.NoError(t, s.handle(tx, insert))
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{}, 3)
	look := tx.(interface {
		SelfWait(ctx context.Context) error
	}).SelfWait
	awaitLock := func(query string) {
		await.True(t, func() bool { return s.sessions(t, "Lock", query) > 0 })
	}
	go func() {
		// A redelivery waits for the same transaction, but is not part of the handler.
		_, _, _ = s.Claim(ctx, claimOf("1"))
		ended <- struct{}{}
	}()
	awaitLock("%" + s.Schema + ".idempotency_claim%")
	require.NoError(t, look(t.Context()))

	operator := pgtest.Pool(t, 1)
	addTrigger := "create trigger idempotency_pause_1 before update on " + s.Schema + ".idempotency_claim " +
		"for each row execute function suppress_redundant_updates_trigger()"
	go func() {
		// So does an operator who pauses a handler.
		_, _ = operator.Exec(ctx, addTrigger)
		ended <- struct{}{}
	}()
	awaitLock(addTrigger)
	require.NoError(t, look(t.Context()))

	second := insert + " -- on another connection"
	go func() {
		_, _ = s.beside.Exec(ctx, second)
		ended <- struct{}{}
	}()
	awaitLock(second)
	err := look(t.Context())

	require.ErrorContains(t, err, fmt.Sprintf("%q is waiting for a lock", second))
	require.ErrorContains(t, err, fmt.Sprintf("whose last statement was %q", insert))
	cancel()
	<-ended
	<-ended
	<-ended
}
