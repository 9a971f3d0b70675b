// Package batchtest has the scenarios of batch handlers that depend on the store, on the database or on its driver.
//
// The servers are real, and the clock is simulated. Otherwise a slow machine would exceed the second for which a batch waits.
package batchtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shardtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// everywhere has the scenarios that need nothing but a store.
var everywhere = map[string]func(t *testing.T, b backend){
	"Duplicates":              testDuplicates,
	"Repository":              testRepository,
	"ParkedKeysLeave":         testParkedKeysLeave,
	"OnlyTheBadEventIsParked": testOnlyTheBadEventIsParked,
}

// Run runs each scenario with those of the drivers that it concerns. With pgx, it also runs them with package postgres.
func Run(t *testing.T, drivers dbtest.Drivers) {
	if slices.Contains(drivers, dbtest.PGX) {
		drivers = append(slices.Clone(drivers), dbtest.PGXPool)
	}
	run := func(drivers dbtest.Drivers, name string, scenario func(t *testing.T, d dbtest.Driver)) {
		drivers.Run(t, dbtest.Scenarios{name: func(t *testing.T, d dbtest.Driver) {
			d.Simulate(t, func(t *testing.T) { scenario(t, d) })
		}})
	}
	for name, scenario := range everywhere {
		run(drivers, name, func(t *testing.T, d dbtest.Driver) { scenario(t, open(t, d)) })
	}
	run(drivers, "HandlerCommitsAndFails", testHandlerCommitsAndFails)
	run(drivers, "Outbox", testOutbox)
	run(drivers.Only("PostgreSQL MySQL"), "SwallowedTimeout", testSwallowedTimeout)
	run(drivers.Only("MySQL"), "ParkedKeysLeaveWithOneConnection", func(t *testing.T, d dbtest.Driver) {
		testParkedKeysLeave(t, onSQL(d.OpenSmall(t, 1)))
	})
	run(drivers.Only("pgx MySQL"), "CommitWithoutAnswer/applied", testCommitWithoutAnswer(true))
	run(drivers.Only("pgx MySQL"), "CommitWithoutAnswer/lost", testCommitWithoutAnswer(false))
	for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelRepeatableRead, sql.LevelSerializable} {
		run(drivers.Only("PostgreSQL"), "HotRow/"+level.String(), testHotRow(level))
	}
	run(drivers.Only("pgx MySQL"), "BadEventTakesNoOthers/Timeout", testBadEventTakesNoOthers(sql.LevelReadCommitted, middleware.Timeout(callTimeout)))
	run(drivers.Only("pgx MySQL"), "BadEventTakesNoOthers/Serializable", testBadEventTakesNoOthers(sql.LevelSerializable))
	run(drivers.Only("pgx MySQL"), "WaitForAConnectionLeavesTheTimeout", testWaitForAConnectionLeavesTheTimeout)
	run(drivers.Only("pgxpool"), "PrepareConnGetsSingleEvents", testPoolHook(func(c *pgxpool.Config) {
		c.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) { return true, nil }
	}))
	run(drivers.Only("pgxpool"), "BeforeAcquireGetsSingleEvents", testPoolHook(func(c *pgxpool.Config) {
		c.BeforeAcquire = func(context.Context, *pgx.Conn) bool { return true } //nolint:staticcheck // Users may still set it.
	}))
	run(drivers.Only("MySQL-default"), "ShardKeyGetsSingleEvents", testShardKey)
}

// RunInTurn runs the scenarios that need nothing but a store, for a server that cannot give each of them a database.
func RunInTurn(t *testing.T, open func(t *testing.T) dbtest.Subject) {
	for name, scenario := range everywhere {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { scenario(t, onSQL(open(t))) }) })
	}
}

var errPaper = errors.New("out of paper")

func testDuplicates(t *testing.T, b backend) {
	s := start(t, b.store, b.write)
	require.Empty(t, s.deliver("a", "c"))

	require.Empty(t, s.deliver("a", "b", "c", "d"))
	require.Empty(t, s.deliver("0", "1", "d"))
	require.Empty(t, s.deliver("a", "b"))

	s.requireCalls("a c", "b d", "0 1")
	b.requireEffects(t, "a", "b", "c", "d", "0", "1")
	require.Equal(t, idempotency.Duplicate, s.result("b").Outcome)
	require.Equal(t, 2, s.result("b").BatchSize, "the batch has found the duplicate")
}

// The repository rolls back for event b. The first batch fails after the repository has committed for the others.
func testRepository(t *testing.T, b backend) {
	s := start(t, b.store, func(msgs []*message.Message) (err error) {
		for _, msg := range msgs {
			if err := b.inTx(msg.Context(), insert(msg.UUID), msg.UUID != "b"); err != nil {
				return err
			}
			if msg.UUID == "bad" {
				err = errPaper
			}
		}
		return err
	})

	require.Equal(t, []string{"bad"}, s.deliver("1", "bad", "z"))
	require.Empty(t, s.deliver("a", "b", "c"))

	s.requireCalls("1 bad z", "1 bad", "1", "bad", "z", "a b c")
	b.requireEffects(t, "1", "z", "a", "c")
}

func testOutbox(t *testing.T, d dbtest.Driver) {
	b := open(t, d)
	box := outboxtest.Open(t, b.Pool)
	s := start(t, b.store, func(msgs []*message.Message) (err error) {
		for _, msg := range msgs {
			err = errors.Join(err, box.Publish("labels", message.NewMessageWithContext(msg.Context(), msg.UUID, nil)))
			if msg.UUID == "bad" {
				err = errors.Join(err, errPaper)
			}
		}
		return err
	})

	require.Equal(t, []string{"bad"}, s.deliver("1", "bad"))
	require.Empty(t, s.deliver("a", "b", "c"))

	s.requireCalls("1 bad", "1", "bad", "a b c")
	require.Equal(t, 4, outboxtest.Backlog(t, box))
	broker := outboxtest.NewBroker()
	outboxtest.Forward(t, box, broker)
	require.ElementsMatch(t, []string{"1", "a", "b", "c"}, broker.UUIDs(t, 4))
}

// The stuck keys are those of the first claim and of a later one.
func testParkedKeysLeave(t *testing.T, b backend) {
	s := startParking(t, b)
	require.Empty(t, s.deliver("a0", "c0"))
	s.requireCalls("a0 c0", "a0", "c0")

	require.Empty(t, s.deliver("a1", "b1", "c1", "d1", "f1"))

	s.requireCalls("b1 d1 f1")
	b.requireEffects(t, "b1", "d1", "f1")
	requireParked(t, b, map[string]parking.State{"a0": parking.Stuck, "c0": parking.Stuck, "a1": parking.Behind, "c1": parking.Behind})
}

func testOnlyTheBadEventIsParked(t *testing.T, b backend) {
	s := startParking(t, b)

	require.Empty(t, s.deliver("a1", "b0", "c1"))

	s.requireCalls("a1 b0 c1", "a1 b0", "a1", "b0", "c1")
	b.requireEffects(t, "a1", "c1")
	requireParked(t, b, map[string]parking.State{"b0": parking.Stuck})
}

// startParking starts a service whose handler writes, and then fails for good if an event ID ends with 0.
func startParking(t *testing.T, b backend) *service {
	t.Helper()
	return start(t, b.store, func(msgs []*message.Message) error {
		err := b.write(msgs)
		if err == nil && slices.ContainsFunc(msgs, func(msg *message.Message) bool { return strings.HasSuffix(msg.UUID, "0") }) {
			return idempotency.Permanent(errPaper)
		}
		return err
	}, parking.WithKey(func(msg *message.Message) string { return msg.UUID[:1] }))
}

func requireParked(t *testing.T, b backend, want map[string]parking.State) {
	t.Helper()
	table, err := parking.TableOf(b.store)
	require.NoError(t, err)
	events, err := table.List(t.Context(), parking.Query{})
	require.NoError(t, err)
	got := make(map[string]parking.State)
	for _, e := range events {
		got[e.EventID] = e.State
	}
	require.Equal(t, want, got)
}

// A claim that stayed would make its event count as processed, although the handler has failed.
func testHandlerCommitsAndFails(t *testing.T, d dbtest.Driver) {
	b, isFixed := open(t, d), false
	s := start(t, b.store, func(msgs []*message.Message) error {
		if isFixed {
			return b.write(msgs)
		}
		isFixed = true
		return errors.Join(b.commit(msgs[len(msgs)-1].Context()), errPaper)
	})

	require.Equal(t, []string{"a", "b", "c"}, s.deliver("a", "b", "c"))

	s.requireCalls("a b c")
	for _, id := range []string{"a", "b", "c"} {
		require.ErrorIs(t, s.result(id).Err, idempotency.ErrTxEnded)
	}
	require.Empty(t, s.deliver("a", "b", "c"))
	s.requireCalls("a b c")
	b.requireEffects(t, "a", "b", "c")
}

// openCounter returns a store whose database has the table counter, with one row.
func openCounter(t *testing.T, d dbtest.Driver, conns int32, level sql.IsolationLevel) backend {
	t.Helper()
	subject := d.OpenSmall(t, int(conns))
	subject.Backend = subject.With(t, sqlstore.WithIsolation(level))
	subject.Exec(t, "create table counter as select 0 as n")
	if d == dbtest.PGXPool {
		return onPgxpool(t, subject, pgtest.Config(t, conns), postgres.WithIsolation(pgx.TxIsoLevel(strings.ToLower(level.String()))))
	}
	return onSQL(subject)
}

// Each batch sends the next one, which is then ready when its COMMIT is sent. Above Read Committed, it would fail if it began then.
func testHotRow(level sql.IsolationLevel) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		b := openCounter(t, d, 4, level)
		const batches = 30
		var calls []string
		unsent, sent := make(chan []string, batches), make(chan []*message.Message, batches)
		for i := range batches {
			ids := []string{fmt.Sprint("a", i), fmt.Sprint("b", i)}
			unsent <- ids
			calls = append(calls, strings.Join(ids, " "))
		}
		close(unsent)
		var s *service
		sendNext := func() {
			if ids, ok := <-unsent; ok {
				sent <- s.send(ids...)
				// The simulated clock goes on only when the events have gathered.
				<-time.After(10 * time.Millisecond)
			}
		}
		s = start(t, b.store, func(msgs []*message.Message) error {
			sendNext()
			return b.exec(msgs[0].Context(), fmt.Sprint("update counter set n = n + ", len(msgs)))
		})

		sent <- s.send(<-unsent...)
		for range batches {
			require.Empty(t, s.settle(await.Receive(t, sent)))
		}

		s.requireCalls(calls...)
		require.Empty(t, s.log.With("batch failed"))
		require.Equal(t, 2*batches, dbtest.SelectInt(t, b.Pool, "select n from counter"))
	}
}

func testPoolHook(add func(config *pgxpool.Config)) func(t *testing.T, d dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		config := pgtest.Config(t, 4)
		add(config)
		b := onPgxpool(t, d.Open(t), config)

		requireSingleEvents(t, start(t, b.store, b.write), "PrepareConn")

		b.requireEffects(t, "1", "2", "3", "4")
	}
}

func testShardKey(t *testing.T, d dbtest.Driver) {
	db, _ := d.Empty(t, 4)
	shop := shardtest.OpenShop(t, db, "bigint")

	requireSingleEvents(t, start(t, shop.Store, func(msgs []*message.Message) error {
		return shop.Insert(msgs[0].Context(), msgs[0].Metadata.Get("customer_id"), msgs[0].UUID)
	}), "the store uses WithShardKey")

	shop.RequireRows(t, 4, "label")
}

// requireSingleEvents delivers two batches. The log line shows that the first has formed, because only then is the store asked.
func requireSingleEvents(t *testing.T, s *service, reason string) {
	t.Helper()
	require.Empty(t, s.deliver("1", "2"))
	require.Empty(t, s.deliver("3", "4"))
	s.requireCalls("1", "2", "3", "4")
	lines := s.log.With("batch")
	require.Len(t, lines, 1)
	require.Contains(t, lines[0], "one by one")
	require.Contains(t, lines[0], reason)
}

// The last event's write is refused because the batch's Timeout has expired.
func testSwallowedTimeout(t *testing.T, d dbtest.Driver) {
	subject := d.Open(t)
	subject.Backend = subject.With(t, sqlstore.WithStatementRollback())
	b := onSQL(subject)
	if d == dbtest.PGXPool {
		b = onPgxpool(t, subject, pgtest.Config(t, 4), postgres.WithStatementRollback())
	}

	s := serve(t, b.store, func(s *service, router *message.Router) {
		router.AddMiddleware(middleware.Timeout(callTimeout))
		idempotency.AddBatchHandler(router, "ship", "orders", s, func(msgs []*message.Message) error {
			for i, msg := range msgs {
				ctx := msg.Context()
				if i == 2 {
					<-ctx.Done()
				}
				_ = b.exec(ctx, insert(msg.UUID))
			}
			return nil
		})
	})

	require.Empty(t, s.deliver("a", "b", "c"))

	b.requireEffects(t, "a", "b", "c")
}
