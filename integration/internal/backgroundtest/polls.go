package backgroundtest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/core/background"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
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
		require.Len(t, s.log.With("the handler is resumed"), i*len(keys))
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
	_, connections := db.watch(limits.PauseIdleTime - time.Second)
	s.send(t, handlers, "1")

	require.Zero(t, db.countClaims("event_id = '1'"))
	require.Equal(t, 2, connections, "the dead one and its replacement")
}

func testSlowPollStillSeesAPause(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := (&service{store: db.Store, option: idempotency.WithPause(), handlers: handlers}).start(t)
	require.NoError(t, stores.Commit(t.Context(), db, idempotency.Claim{Key: idempotency.Key(pause.Key(name(0)))}))

	db.slowDown(3*limits.StallTimeout, pause.Prefix)
	_, connections := db.watch(limits.PauseGrace)

	require.Len(t, s.log.With("the handler is paused;"), 1)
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

	for topic, backlog := range map[string]int{"few": 5, "many": 1000} {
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
