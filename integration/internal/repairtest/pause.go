package repairtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	hasStopped  = "The handler has stopped"
	isEnforced  = "None of its events, including parked ones, will be processed"
	notEnforced = "It may still be processing events"
	isLeftOver  = "its trigger is still on idempotency_claim"
)

func (s *service) commit(store idempotency.Store, subscriberID, eventID string) error {
	return stores.Commit(s.t.Context(), store, idempotency.Claim{SubscriberID: subscriberID, EventID: eventID, Topic: "orders"})
}

func (s *service) countTriggers() int {
	query := "select count(*) from information_schema.triggers where trigger_schema = '" + s.Schema + "'"
	if s.Is("SQLite") {
		query = "select count(*) from sqlite_master where type = 'trigger' and tbl_name = 'idempotency_claim'"
	}
	return dbtest.SelectInt(s.t, s.Pool, query)
}

func pauseRefusesClaims(t *testing.T, d dbtest.Driver) {
	const id = `it's "$1" \' {schema}; é%`
	s := newService(t, d)
	require.NoError(t, s.commit(s.Store, id, "old"))

	out := s.run("pause", id)

	require.Contains(t, out, hasStopped)
	require.Equal(t, d.Is("MySQL"), strings.Contains(out, "#rolling-back-on-mysql"), out)
	open := s.Pool.Stats().OpenConnections
	require.ErrorIs(t, s.commit(s.Store, id, "1"), pause.ErrRefused)
	require.GreaterOrEqual(t, s.Pool.Stats().OpenConnections, open, "a refusal closes no connection")
	_, _, err := s.ClaimBatch(t.Context(), []idempotency.Claim{{SubscriberID: id, EventID: "1"}, {SubscriberID: id, EventID: "2"}})
	require.ErrorIs(t, err, pause.ErrRefused)
	require.NoError(t, s.commit(s.Store, id, "old"), "a duplicate is still recognized")
	require.NoError(t, s.commit(s.Store, "label", "1"))
	s.run("skip", id, "skipped")
	s.requireShown("", isEnforced)

	// This is how the previous release resumes a handler, and then pauses it again.
	require.NoError(t, dbtest.ErrorOf(s.Forget(t.Context(), idempotency.Key(pause.Key(id)))))
	require.NoError(t, s.commit(s.Store, id, "1"))
	require.NoError(t, s.commit(s.Store, pause.Key(id).SubscriberID, pause.EventID))
	s.requireShown("", notEnforced)

	require.Contains(t, s.run("pause", id), hasStopped)
	s.run("resume", id)
	require.NoError(t, s.commit(s.Store, id, "2"))
	require.Zero(t, s.countTriggers())
}

func pauseLeavesATrigger(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.run("pause", "label")
	require.NotContains(t, s.run("status"), isLeftOver)

	require.NoError(t, dbtest.ErrorOf(s.Forget(t.Context(), idempotency.Key(pause.Key("label")))))

	page, out := s.requireShown("", isLeftOver, "drop trigger")
	require.Contains(t, page, "1 problem needs attention")
	for _, risk := range []string{"#rolling-back-on-mysql", "keep the account"} {
		require.Equal(t, d.Is("MySQL"), strings.Contains(out, risk), out)
	}

	var status struct{ LeftoverTriggers []struct{ DropSQL string } }
	out = s.run("status", "--json")
	require.Contains(t, out, "leftover-trigger")
	require.NoError(t, json.Unmarshal([]byte(out), &status))
	for statement := range strings.SplitSeq(status.LeftoverTriggers[0].DropSQL, "; ") {
		s.Exec(t, statement)
	}
	require.NotContains(t, s.run("status"), isLeftOver)
}

// pauseLeavesOtherClaimsIntact matters on MySQL, where a trigger hides the time of a claim.
func pauseLeavesOtherClaimsIntact(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.run("pause", "label")

	tx, _, err := s.ClaimBatch(t.Context(), []idempotency.Claim{dbtest.Event, {SubscriberID: "shipping", EventID: "2", Topic: "orders"}})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage("label", nil)}))

	require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_produced_message"))
	require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, "select count(distinct claimed_at) from idempotency_claim where subscriber_id = 'shipping'"))

	// This is how the previous release claims an event, whose messages it would then fail to store.
	if d.Is("MySQL") {
		for _, id := range []string{"shipping", "label"} {
			_, err := s.Pool.ExecContext(t.Context(), `insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at)
				values (?, '3', 'orders', cast(19700101 as datetime(6)) + interval last_insert_id(3600000000000001) div 2 microsecond)`, id)
			require.ErrorContains(t, err, "drop trigger idempotency_pause_")
		}
	}
}

func pauseWaitsForOpenClaims(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	require.NoError(t, s.commit(s.Store, "shipping", "old"))
	running := dbtest.Claim(t, s.Backend, "1")
	var out logtest.Log
	ended := make(chan error, 1)

	go func() {
		ended <- operator.Run(await.Unhurried(t.Context()), s.view, []string{"pause", "--yes", "shipping"}, nil, &out)
	}()

	waiting := "select count(*) from pg_locks where relation = 'idempotency_claim'::regclass and not granted"
	if d.Is("MySQL") {
		waiting = "select count(*) from information_schema.processlist where db = database() and state like '%metadata lock'"
	}
	await.True(t, func() bool { return dbtest.SelectInt(t, s.Pool, waiting) > 0 })
	require.NoError(t, s.commit(s.Store, "label", "1"), "the pause gives way to other handlers")
	require.Contains(t, s.run("status"), notEnforced)
	require.Empty(t, out.With(hasStopped))

	require.NoError(t, running.Commit(t.Context(), nil))
	require.NoError(t, await.Receive(t, ended))
	require.NotEmpty(t, out.With(hasStopped))
}

// pauseUnderTraffic has claims queue up behind the pause's lock, with snapshots from before it.
func pauseUnderTraffic(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	count := func() int {
		return dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_claim where subscriber_id = 'label'")
	}
	ctx, stop := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer stop()

	var refusals atomic.Int64
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		store := s.With(t, sqlstore.WithIsolation(level, "label")).Store
		workers.Go(func() {
			for ctx.Err() == nil {
				if errors.Is(stores.Commit(context.WithoutCancel(ctx), store, idempotency.Claim{SubscriberID: "label", EventID: rand.Text()}), pause.ErrRefused) {
					refusals.Add(1)
				}
			}
		})
	}

	// Each round but the first begins with an idle trigger.
	for range 3 {
		before := count()
		await.True(t, func() bool { return count() > before+10 })

		require.Contains(t, s.run("pause", "label"), hasStopped)

		stopped, refused := count(), refusals.Load()
		await.True(t, func() bool { return refusals.Load() > refused+20 })
		require.Equal(t, stopped, count())
		require.NoError(t, dbtest.ErrorOf(s.Forget(t.Context(), idempotency.Key(pause.Key("label")))))
	}
}

func pauseWithoutPrivileges(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	store := s.openRestricted(d)
	owner, restricted := s.view, operator.WithLogger(store, s.log.Logger())
	require.NoError(t, s.commit(store, "label", "old"))

	s.view = restricted
	out, err := s.try("yes\n", "pause", "label")
	require.Regexp(t, "doesn't enforce the pause.*(denied|SUPER).*may still be running.*last processed event.*user who can create triggers", err)
	require.NotContains(t, out, hasStopped)
	s.confirm("do=pause&of=label")
	s.requireShown("", notEnforced)

	s.view = owner
	s.confirm("do=pause&of=label")
	s.requireShown("", isEnforced)
	require.ErrorIs(t, s.commit(store, "label", "1"), pause.ErrRefused)

	s.view = restricted
	if d.Is("MySQL") {
		// MariaDB also shows triggers to users who can write to the table.
		s.Exec(t, "revoke insert, update, delete on idempotency_claim from {schema}")
		require.Regexp(t, "can't confirm that a trigger enforces the pause.*TRIGGER privilege", s.run("status"))
		s.Exec(t, "grant insert, update, delete on idempotency_claim to {schema}")
	}
	s.confirm("do=resume&of=label")
	require.NoError(t, s.commit(store, "label", "1"))
	require.Equal(t, 1, s.countTriggers())

	// MySQL hides the trigger from such a user.
	if d.Is("PostgreSQL") {
		_, page := s.page("done=resume", nil)
		require.Contains(t, page, isLeftOver)
		require.Contains(t, s.run("resume", "label"), "couldn't be dropped")
	}
	s.view = owner
	s.run("resume", "label")
	require.Zero(t, s.countTriggers())
}

func pauseWithoutTheOption(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	var log logtest.Log
	var returned atomic.Int64
	s.start(idempotency.WithLogger(log.Logger()), idempotency.WithObservers(func(_ context.Context, r idempotency.Result) {
		if errors.Is(r.Err, pause.ErrPaused) && r.Key.EventID == "2" {
			returned.Add(1)
		}
	}))
	s.send("1", "first")
	s.send("2", "bad")
	handlers := []string{"label", "batch"}

	for _, handler := range handlers {
		require.Contains(t, s.run("pause", handler), hasStopped)
		require.NoError(t, s.correct(handler, "2", "mistake"))
	}
	await.Value(t, 2, returned.Load)
	go s.send("3", "third")

	await.Value(t, 3, func() int { return dbtest.SelectInt(t, s.Pool, "select count(*) from seen where handler = 'count'") })
	for _, handler := range handlers {
		await.True(t, func() bool { return !s.parked(handler)[0].IsRunning })
		require.NoError(t, s.correct(handler, "2", "second"), "a refused retry gives up its lease")
		require.Len(t, s.parked(handler), 1)
	}
	require.Equal(t, 2, dbtest.SelectInt(t, s.Pool, "select count(*) from seen where handler <> 'count'"))
	require.EqualValues(t, 2, returned.Load(), "no other retry begins")

	for _, handler := range handlers {
		s.run("resume", handler)
	}
	for _, handler := range handlers {
		await.Value(t, 3, func() int {
			return dbtest.SelectInt(t, s.Pool, "select count(*) from seen where handler = '"+handler+"'")
		})
		s.awaitSeen(handler, "first", "second", "third")
	}
	require.Empty(t, log.With("ERROR", "paused"))
}

func pauseOfShards(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	all := map[string]shards.Shard{"a": s.Store}
	open := func() *shards.Store {
		store, err := shards.New(all, func(eventID string) string { return eventID[:1] })
		require.NoError(t, err)
		s.view = operator.WithLogger(store, s.log.Logger())
		return store
	}
	require.NoError(t, s.commit(open(), "label", "a"))
	s.run("pause", "label")

	all["b"] = d.Open(t).Store
	store := open()
	require.Contains(t, s.run("status"), notEnforced, "the new shard has no pause")

	require.Contains(t, s.run("pause", "label"), hasStopped)
	for shard := range all {
		require.ErrorIs(t, s.commit(store, "label", fmt.Sprint(shard, 1)), pause.ErrRefused)
	}
	s.run("resume", "label")
	for shard := range all {
		require.NoError(t, s.commit(store, "label", fmt.Sprint(shard, 1)))
	}
}
