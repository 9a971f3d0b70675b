package backgroundtest

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

func testIdleHandlersSharePolls(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: db.Store, option: idempotency.WithPause(), parks: true, handlers: handlers}).start(t)

	// Handlers search for leftovers in one way before their first event, and in another after it.
	s.send(t, handlers/2, "1")
	<-time.After(55 * time.Second)

	db.slowDown(10 * time.Second)
	_, connections := db.watch(9 * time.Second)

	db.slowDown(0)
	<-time.After(time.Minute)
	statements, _ := db.watch(time.Minute)

	require.LessOrEqual(t, connections, 4, "one each for pauses, parking, leftovers and saved errors")
	require.LessOrEqual(t, statements, 170)
}

func testPauseTakesOneInterval(t *testing.T, d dbtest.Driver) {
	first, second := open(t, d), open(t, d)

	// Slow first polls make the handlers start at different moments of a round.
	second.slowDown(300*time.Millisecond, pause.Prefix)
	s := (&service{store: sharded(t, first, second), option: idempotency.WithPause(), handlers: handlers}).start(t)
	second.slowDown(0)
	<-time.After(limits.PauseInterval)

	var keys []idempotency.Key
	for i := range handlers / 2 {
		keys = append(keys, idempotency.Key(pause.Key(name(i))))
	}

	// The pauses fall on different moments of a round. A copy on one shard is enough.
	for i := 1; i <= 5; i++ {
		<-time.After(limits.PauseInterval / 5)
		for _, key := range keys {
			require.NoError(t, stores.Commit(t.Context(), second, idempotency.Claim{Key: key}))
		}
		<-time.After(limits.PauseInterval + time.Millisecond)
		require.Len(t, s.log.With("the handler is paused"), i*len(keys))

		for _, key := range keys {
			require.NoError(t, dbtest.ErrorOf(second.Forget(t.Context(), key)))
		}
		<-time.After(limits.PauseInterval + time.Millisecond)
		require.Len(t, s.log.With("the handler has resumed"), i*len(keys))
	}

	statements, connections := second.watch(5 * limits.PauseInterval)
	require.LessOrEqual(t, statements, 12)
	require.Equal(t, 1, connections)
}

func testDeadConnectionHidesNoPause(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: db.Store, option: idempotency.WithPause(), handlers: handlers}).start(t)

	for i := range handlers {
		require.NoError(t, stores.Commit(t.Context(), db, idempotency.Claim{Key: idempotency.Key(pause.Key(name(i)))}))
	}
	db.losesNextPoll.Store(true)
	_, connections := db.watch(2 * limits.PauseInterval)
	s.send(t, handlers, "1")

	require.Zero(t, db.countClaims("event_id = '1'"))
	require.Equal(t, 2, connections, "the dead one and its replacement")
}

func testOutageResumesNoHandler(t *testing.T, d dbtest.Driver) {
	const running, rounds = 4, 3
	db := open(t, d)
	key := db.pause(name(0))
	s := (&service{store: db.Store, option: idempotency.WithPause(), handlers: running}).start(t)
	s.send(t, 1, "1")

	// Only the polls fail, so a handler that took that for a resume would commit its event.
	db.refusing(func() {
		require.LessOrEqual(t, db.count(rounds*limits.PauseInterval, pause.Prefix), 2*rounds, "handlers share the error")

		restarted := (&service{store: db.Store, option: idempotency.WithPause(), handlers: 1}).start(t)
		restarted.send(t, 1, "1")
		s.send(t, running, "2")
	}, pause.Prefix)
	require.Zero(t, db.countClaims("event_id = '1'"))
	require.Equal(t, running-1, db.countClaims("event_id = '2'"))
	require.Len(t, s.log.With("can't check whether the handler is paused", errOutage.Error()), 1)

	db.losesRows.Store(true)
	<-time.After(rounds * limits.PauseInterval)
	db.losesRows.Store(false)

	db.slowDown(time.Hour, pause.Prefix)
	<-time.After(rounds * limits.CleanupTimeout)
	db.slowDown(0)
	require.Empty(t, s.log.With("the handler has resumed"))

	require.NoError(t, dbtest.ErrorOf(db.Forget(t.Context(), key)))
	<-time.After(2 * limits.CleanupTimeout)
	require.Equal(t, 1, db.countClaims("event_id = '1'"))
}

func testPollsMatchDirectLookups(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.pool.SetMaxOpenConns(1)
	db.addClaims("shipping", "orders", 50, day)
	poll := func(key idempotency.Key) *idempotency.Record {
		record, err := db.Lookup(freshPoll(t), key)
		require.NoError(t, err)
		return record
	}

	keys := []idempotency.Key{
		idempotency.Key(pause.Key("shipping")),
		idempotency.Key(pause.Key("Shipping")),
		idempotency.Key(pause.Key(`%_*['"é`)),
		{SubscriberID: "shipping", EventID: pause.EventID},
		{SubscriberID: pause.Prefix + "shipping", EventID: "1"},
	}
	for _, key := range keys {
		require.Nil(t, poll(key))
		claim := idempotency.Claim{Key: key, Topic: "ann", Fingerprint: []byte{0, 0xff, 'a'}}
		require.NoError(t, stores.Commit(t.Context(), db, claim))
	}

	for _, key := range keys {
		direct, err := db.Lookup(t.Context(), key)
		require.NoError(t, err)
		require.NotNil(t, direct)
		require.Equal(t, direct, poll(key))
	}

	db.rowsRead.Store(0)
	poll(keys[0]).Topic = "changed by a wrapper"
	require.Less(t, db.rowsRead.Load(), int64(10), "a poll reads no ordinary claims")

	sameRound := background.WithPoll(t.Context(), background.NewPoll(time.Minute))
	shared, err := db.Lookup(sameRound, keys[0])
	require.NoError(t, err)
	require.Equal(t, "ann", shared.Topic)

	// The round's query has left this key out, so it takes a lookup of its own.
	late := idempotency.Key(pause.Key("billing"))
	db.refusing(func() { require.ErrorIs(t, dbtest.ErrorOf(db.Lookup(sameRound, late)), errOutage) })

	switch {
	case d.Is("MySQL"):
		// The application has left a row limit and a snapshot on the pool's connection.
		dbtest.ExecuteAll(t, db.pool, "set sql_select_limit = 1", "start transaction with consistent snapshot")
		db.exec("update idempotency_claim set topic = 'bob'")
		for _, key := range keys[:3] {
			record := poll(key)
			require.NotNil(t, record)
			require.Equal(t, "bob", record.Topic)
		}
	case d.Is("PostgreSQL"):
		db.exec("alter table idempotency_claim alter topic drop not null; update idempotency_claim set topic = null")
		require.Error(t, dbtest.ErrorOf(db.Lookup(freshPoll(t), keys[0])), "an unreadable pause is no resume")
	}
}

// In each step, another handler has already asked in the same round, and its result is out of date.
func testJobsNeedFreshResults(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	countRows := func(table string) int { return dbtest.SelectInt(t, db.admin, "select count(*) from "+table) }
	beginRound()
	first := (&service{store: db.Store, option: idempotency.WithRetries(0), handlers: 1}).start(t)
	first.send(t, 1, "1")
	<-time.After(20 * time.Second)

	// A handler's first search for leftovers may be its only one.
	db.addClaims(name(1), name(1), 1, day)
	db.exec("insert into idempotency_produced_message select subscriber_id, event_id, 0, 'label', '{}', '' " +
		"from idempotency_claim where event_id <> '1'")
	second := (&service{store: db.Store, option: idempotency.WithRetries(0), handlers: 2}).start(t)
	second.send(t, 2, "2")
	<-time.After(limits.PauseGrace)
	require.Zero(t, countRows("idempotency_produced_message"))

	// No later sweep would delete a processed event's error, unless another event arrives.
	<-time.After(40 * time.Second)
	failure := idempotency.FailedEvent{SubscriberID: name(1), EventID: "4", Outcome: idempotency.Failed}
	require.NoError(t, db.SaveFailure(t.Context(), failure))
	second.send(t, 2, "4")
	require.Equal(t, 1, countRows("idempotency_failure"))

	searches := db.count(20*time.Second, "idempotency_produced_message")
	require.Zero(t, countRows("idempotency_failure"))
	require.Zero(t, searches, "later searches for leftovers do share the round's result")
}

func testSlowPollStillSeesAPause(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: db.Store, option: idempotency.WithPause(), handlers: handlers}).start(t)
	require.NoError(t, stores.Commit(t.Context(), db, idempotency.Claim{Key: idempotency.Key(pause.Key(name(0)))}))

	db.slowDown(3*limits.StallTimeout, pause.Prefix)
	_, connections := db.watch(limits.PauseGrace)

	require.Len(t, s.log.With("the handler is paused; to resume it"), 1)
	require.Equal(t, 1, connections)
}

func testNewHandlerSeesTheLatestPause(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	key := idempotency.Key(pause.Key(name(0)))
	otherHandler := background.WithPoll(t.Context(), background.NewPoll(limits.PauseInterval))
	require.NoError(t, dbtest.ErrorOf(db.Lookup(otherHandler, key)))
	require.NoError(t, stores.Commit(t.Context(), db, idempotency.Claim{Key: key, Topic: "ann"}))

	s := (&service{store: db.Store, option: idempotency.WithPause(), handlers: 1}).start(t)

	shared, err := db.Lookup(otherHandler, key)
	require.NoError(t, err)
	direct, err := db.Lookup(t.Context(), key)
	require.NoError(t, err)
	require.Equal(t, direct, shared)

	s.send(t, 1, "1")
	require.Zero(t, db.countClaims("event_id = '1'"))
}

// pausingStore pauses the first handler without telling the database.
type pausingStore struct{ *database }

func (s pausingStore) Lookup(ctx context.Context, key idempotency.Key) (*idempotency.Record, error) {
	if key == idempotency.Key(pause.Key(name(0))) {
		return &idempotency.Record{}, nil
	}
	return s.database.Lookup(ctx, key)
}

func testWrapperDecidesAboutPauses(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: pausingStore{db}, option: idempotency.WithPause(), handlers: handlers}).start(t)

	s.send(t, handlers, "1")
	statements, _ := db.watch(5 * limits.PauseInterval)

	require.Equal(t, handlers-1, db.countClaims("event_id = '1'"))
	require.LessOrEqual(t, statements, 12)
}

func testBacklogHidesNoLeftovers(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.addClaims("shipping", "orders", 2, day)

	for _, backlog := range []int{5, 1020} {
		topic := strconv.Itoa(backlog)
		db.exec("delete from idempotency_produced_message")
		db.addClaims("billing", topic, backlog, 2*day)
		db.exec("insert into idempotency_produced_message select subscriber_id, event_id, 0, '', '{}', '' " +
			"from idempotency_claim where topic in ('orders', '" + topic + "')")

		for _, subscriberID := range []string{"shipping", "billing", "idle", ""} {
			direct, err := db.Unpublished(t.Context(), subscriberID, time.Hour, 3)
			require.NoError(t, err)

			ctx := background.WithPoll(t.Context(), background.NewFreshPoll(time.Minute))
			shared, err := db.Unpublished(ctx, subscriberID, time.Hour, 3)
			require.NoError(t, err)
			require.Equal(t, direct, shared)
		}

		young, err := db.Unpublished(freshPoll(t), "shipping", 36*time.Hour, 3)
		require.NoError(t, err)
		require.Empty(t, young, "another instance may still be publishing them")
	}

	search := func() error {
		return dbtest.ErrorOf(db.Unpublished(freshPoll(t), "shipping", time.Hour, 3))
	}
	db.rowsRead.Store(0)
	require.NoError(t, search())
	require.Less(t, db.rowsRead.Load(), int64(1010))

	// Either the shared search fails, or only the subscriber's own.
	for _, word := range []string{"idempotency_produced_message", "shipping"} {
		db.refusing(func() { require.ErrorIs(t, search(), errOutage) }, word)
	}
}

func testWrongTotalsHideNoParkedEvent(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: db.Store, option: idempotency.WithPause(), parks: true, handlers: 1}).start(t)
	s.send(t, 1, "bad")
	db.exec("update idempotency_parked_name set events = 0")
	<-time.After(1500 * time.Millisecond)

	db.exec("update idempotency_parked set state = 'retrying', due_at = 0")
	<-time.After(2 * parked.HeartbeatInterval)

	require.Equal(t, 1, dbtest.SelectInt(t, db.admin, "select count(*) from idempotency_parked where state = 'stuck'"))
}

// On PostgreSQL, a poll that finds no events makes the following ones read only the totals.
func testParkingPollHidesNothing(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	table := parked.Store(db.Store).ParkingTable()
	requirePolls := func(want parked.Backlog) {
		t.Helper()
		want.Name = "shipping"
		for range 2 {
			backlogs, err := table.Poll(t.Context())
			require.NoError(t, err)
			require.ElementsMatch(t, []parked.Backlog{{Name: "idle"}, want}, backlogs)
		}
	}
	requireErrors := func() {
		t.Helper()
		require.ErrorIs(t, dbtest.ErrorOf(table.Poll(t.Context())), errOutage)
		require.ErrorIs(t, dbtest.ErrorOf(table.Names(t.Context())), errOutage)
	}

	require.NoError(t, errors.Join(table.Maintain(t.Context(), "idle"), table.Maintain(t.Context(), "shipping")))
	db.exec("update idempotency_parked_name set served_at = 1")
	requirePolls(parked.Backlog{})
	db.refusing(requireErrors, "served_at")

	e := parked.Event{Name: "shipping", SubscriberID: "shipping", EventID: "orders-1", Message: message.NewMessage("1", nil)}
	db.addClaims("shipping", "orders", 1, day)
	db.addClaims("billing", "orders", 2, day)
	require.NoError(t, table.Park(t.Context(), e, parked.Failure{State: parked.Unavailable}, parked.Limits{}))
	require.Equal(t, 3, db.countClaims("true"), "parking deletes only its own temporary claim")
	requirePolls(parked.Backlog{Events: 1, IsDue: true})

	db.exec("update idempotency_parked_name set events = 0")
	requirePolls(parked.Backlog{IsDue: true})

	// A failed poll doesn't show that the table is empty.
	db.refusing(requireErrors, "served_at")
	db.exec("update idempotency_parked set state = 'retrying', due_at = 2 * due_at")
	requirePolls(parked.Backlog{HasRetrying: true})
}

func testHeartbeatsOfTwoInstancesMeet(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	(&service{store: db.Store, option: idempotency.WithRetries(0), parks: true, handlers: handlers}).start(t)

	// Simulated time would stand still during a real wait for a name's lock.
	db.slowDown(time.Hour, "insert into", "idempotency_parked_name")

	// A long stall has left the heartbeats old, and the other instance is the first to renew them.
	db.exec("update idempotency_parked_name set served_at = 1")
	other, err := db.admin.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, dbtest.ErrorOf(other.ExecContext(t.Context(), "update idempotency_parked_name set served_at = 2")))

	_, firstRound := db.watch(parked.HeartbeatInterval * 3 / 2)
	_, secondRound := db.watch(parked.HeartbeatInterval)
	require.NoError(t, other.Rollback())

	require.Equal(t, 1, firstRound)
	require.Greater(t, secondRound, 1, "the other instance never commits, so the handlers have to wait for it")
}
