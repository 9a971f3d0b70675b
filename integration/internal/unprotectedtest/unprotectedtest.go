// Package unprotectedtest checks that both stores refuse or report writes and messages that miss the event's transaction, and nothing else.
package unprotectedtest

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/shards"
)

// Run runs each scenario with those of the drivers that it concerns.
func Run(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{
		"OnlySomeHandlersUseTheTx": testOnlySomeHandlersUseTheTx,
		"SecondDatabase":           testSecondDatabase,
		"ReadsOfASecondDatabase":   testReadsOfASecondDatabase,
		"SecondDatabaseOnPurpose":  testSecondDatabaseOnPurpose,
		"WriteWithoutContext":      testWriteWithoutContext,
		"TransactionMiddleware":    testTransactionMiddleware,
		"Shards":                   testShards,
		"HarmlessTransactions":     testHarmlessTransactions,

		"StatementAfterAFailedHandler": testStatementAfterAFailedHandler,
		"EmptyRetry":                   testEmptyRetry,

		"PublisherStoresWhatCommits":             testPublisherStoresWhatCommits,
		"PublisherSendsOtherMessagesStraight":    testPublisherSendsOtherMessagesStraight,
		"PublisherBesideTransactionMiddleware":   testPublisherBesideTransactionMiddleware,
		"PublisherRefusesEndedHandlers":          testPublisherRefusesEndedHandlers,
		"PublisherReturnsAFailedInsert":          testPublisherReturnsAFailedInsert,
		"PublisherRefusesAMessageWithoutContext": testPublisherRefusesAMessageWithoutContext,
		"PublisherLosesNothingInASavepoint":      testPublisherLosesNothingInASavepoint,

		"PublishWithAnEndedContext":     testPublishWithAnEndedContext,
		"IgnoredInsertFailsTheAttempt":  testIgnoredInsertFailsTheAttempt,
		"IgnoredRefusalFailsTheAttempt": testIgnoredRefusalFailsTheAttempt,
		"IgnoredRefusalWithInTx":        testIgnoredRefusalWithInTx,
		"IgnoredMessageWithoutContext":  testIgnoredMessageWithoutContext,
		"SameOutgoingIDFailsTheAttempt": testSameOutgoingIDFailsTheAttempt,
		"SameOutgoingIDElsewhere":       testSameOutgoingIDElsewhere,
		"SameOutgoingIDAfterARollback":  testSameOutgoingIDAfterARollback,

		"RepublishedEventIsRejected": testRepublishedEventIsRejected,
		"RelayIsNotReported":         testRelayIsNotReported,
		"RepublishedEventWithKey":    testRepublishedEventWithKey,
		"RepublishedBatchIsRejected": testRepublishedBatchIsRejected,
	})
	// SQLite has one writer, so a write beside the event's transaction waits for it.
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"IgnoredInsertWithInTx":  testIgnoredInsertWithInTx,
		"NeverJoined":            testNeverJoined,
		"UsesWithoutAStatement":  testUsesWithoutAStatement,
		"RetriedPublishWithInTx": testRetriedPublishWithInTx,
		"BackgroundTx":           testBackgroundTx,
		"DistantTxMiddleware":    testDistantTxMiddleware,
		"TxOfAnotherMessage":     testTxOfAnotherMessage,
		"TxWithoutContext":       testTxWithoutContext,
		"ReadWithoutContext":     testReadWithoutContext,
		"OnPurpose":              testOnPurpose,
		"PreservedContexts":      testPreservedContexts,
	})
}

const read = "select count(*) from effect"

func testNeverJoined(t *testing.T, d dbtest.Driver) {
	db, other := open(t, d), open(t, d)
	s := newService(t, db.store)
	s.addParkedBatches("batches", db.writeOnPool)
	s.add("plain", func(ctx context.Context) error {
		// Both calls look at the event's transaction, and neither uses it.
		_, _ = idempotency.TxFromContext[string](ctx)
		return errors.Join(other.exec(ctx, read), db.writeOnPool(ctx))
	})
	s.start()

	for _, handler := range []string{"plain", "batches"} {
		s.send(handler, 99)
		require.Empty(t, s.log.With("level=ERROR", handler))
		s.send(handler, 1)
		s.requireReport(handler, "no handler has used", "store.DB()")
		s.send(handler, 1)
		s.requireReport(handler)
	}
}

func testOnlySomeHandlersUseTheTx(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := newService(t, db.store)
	s.add("label", db.write)
	s.add("refund", func(context.Context) error { return nil })
	s.start()

	s.send("label", 101)
	s.send("refund", 101)

	require.Len(t, s.log.All(), 1)
	require.Len(t, s.log.With("level=INFO", "has not used", "handler=refund"), 1)
}

func testUsesWithoutAStatement(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s, box := newService(t, db.store), outboxtest.Open(t, db.Pool)
	call := idempotency.Call[int, int]{Name: "pay", Do: func(ctx context.Context, _ string, _ int) (int, error) { return 0, db.write(ctx) }}
	s.add("call", func(ctx context.Context) error { return dbtest.ErrorOf(call.Once(ctx, "1", 0)) })
	s.add("after-commit", func(ctx context.Context) error { return idempotency.AfterCommit(ctx, db.write) })
	s.add("outbox", func(ctx context.Context) error {
		return box.Publish("labels", message.NewMessageWithContext(ctx, "", nil))
	})
	s.AddHandler("returns", "returns", s.broker, "labels", s.broker, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{message.NewMessage("label/"+msg.UUID, nil)}, nil
	})
	s.start()

	for handler := range s.Handlers() {
		s.send(handler, 100)
	}

	require.Empty(t, s.log.All())
}

func testTransactionMiddleware(t *testing.T, d dbtest.Driver) {
	for name, start := range map[string]func(s *service, db database){
		"OfTheRouter": func(s *service, db database) {
			s.AddMiddleware(s.untilReported(db.transactional))
			s.addParkedBatches("label", db.writeTwiceInOuterTx)
			s.start()
		},
		"OfTheHandlerOnAnotherStore": func(s *service, db database) {
			s.add("label", db.writeTwiceInOuterTx).AddMiddleware(s.untilReported(open(s.t, d).transactional))
			s.start()
		},
		"WithoutInstall": func(s *service, db database) {
			s.AddMiddleware(s.untilReported(db.transactional), s.idem.Middleware)
			s.add("label", db.writeTwiceInOuterTx)
			s.startWithoutInstall()
		},
		"InAnotherGoroutine": func(s *service, db database) {
			s.AddMiddleware(s.untilReported(db.transactional), inGoroutine)
			s.add("label", db.writeTwiceInOuterTx)
			s.start()
		},
	} {
		t.Run(name, func(t *testing.T) {
			db := open(t, d)
			s := newService(t, db.store, idempotency.WithMaxHold(time.Millisecond))
			start(s, db)

			s.send("label", 1)

			report := s.log.Await(t, "level=ERROR", outerTxReport)
			require.NotContains(t, report, "WithUnprotectedWrites", "that option could lose events")
			dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 1})
		})
	}
}

const outerTxReport = "other middleware has a transaction open"

// untilReported applies transaction middleware until the log complains about it, as if the fix were
// deployed in time for the redelivery.
func (s *service) untilReported(transactional message.HandlerMiddleware) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if len(s.log.With(outerTxReport)) > 0 {
				return next(msg)
			}
			return transactional(next)(msg)
		}
	}
}

// writeTwiceInOuterTx makes the table show whether a run inside [database.transactional] has committed.
func (db database) writeTwiceInOuterTx(ctx context.Context) error {
	if ctx.Value(txKey{}) != nil {
		return errors.Join(db.write(ctx), db.write(ctx))
	}
	return db.write(ctx)
}

func inGoroutine(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) (produced []*message.Message, err error) {
		var running sync.WaitGroup
		running.Go(func() { produced, err = next(msg) })
		running.Wait()
		return produced, err
	}
}

func testHarmlessTransactions(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := newService(t, db.store)
	s.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			// One transaction commits before the handler, and one rolls back.
			for _, result := range []error{nil, errors.New("roll back")} {
				if err := db.inTx(msg.Context(), func(execFunc) error { return result }); !errors.Is(err, result) {
					return nil, err
				}
			}
			return next(msg)
		}
	})
	wrapped := db.transactional(func(msg *message.Message) ([]*message.Message, error) {
		return nil, writeInManagedTx(msg.Context())
	})
	s.AddConsumerHandler("label", "label", s.broker, func(msg *message.Message) error { return dbtest.ErrorOf(wrapped(msg)) })
	s.start()

	s.send("label", 2)

	require.Empty(t, s.log.All())
	dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 2})
}

// The middleware's transaction stays open until the handler has run, but the handler has no part in it.
func testBackgroundTx(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s, hasRun := newService(t, db.store, idempotency.WithRetries(0)), make(chan struct{})
	audited := make(chan error, 1)
	s.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			ctx, isOpen := context.WithoutCancel(msg.Context()), make(chan struct{})
			go func() {
				audited <- db.inTx(ctx, func(exec execFunc) error {
					close(isOpen)
					select {
					case <-hasRun:
					case <-time.After(await.Patience):
					}
					return exec(ctx, dbtest.WriteLabel)
				})
			}()
			<-isOpen
			return next(msg)
		}
	})
	s.add("label", func(ctx context.Context) error {
		close(hasRun)
		return errors.Join(<-audited, db.write(ctx))
	})
	s.start()

	s.send("label", 1)

	require.Empty(t, s.log.All())
	dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 2})
}

// The handler is so many goroutines away that only its write gives the outer transaction away.
func testDistantTxMiddleware(t *testing.T, d dbtest.Driver) {
	for name, writeContext := range map[string]func(ctx context.Context) context.Context{
		"WithContext":    func(ctx context.Context) context.Context { return ctx },
		"WithoutContext": func(context.Context) context.Context { return t.Context() },
	} {
		t.Run(name, func(t *testing.T) {
			db := open(t, d)
			s := newService(t, db.store)
			s.AddMiddleware(db.transactional, inGoroutine, inGoroutine)
			var runs atomic.Int64
			s.add("label", func(ctx context.Context) error {
				runs.Add(1)
				_ = ctx.Value(txKey{}).(execFunc)(writeContext(ctx), dbtest.WriteLabel)
				return nil
			})
			s.start()

			// The message is held, so Publish returns only when the router closes.
			go func() { _ = s.broker.Publish("label", message.NewMessage("1", nil)) }()

			s.log.Await(t, "level=ERROR", outerTxReport)
			require.EqualValues(t, 1, runs.Load())
			require.Zero(t, dbtest.SelectInt(t, db.Pool, "select count(*) from idempotency_claim"))
		})
	}
}

func testTxOfAnotherMessage(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s, isOpen, mayEnd := newService(t, db.store), make(chan struct{}), make(chan struct{})
	s.add("label", db.write).AddMiddleware(s.idem.Middleware)
	s.add("uncovered", func(context.Context) error { close(isOpen); <-mayEnd; return nil }).AddMiddleware(db.transactional)
	s.startWithoutInstall()
	var sending sync.WaitGroup
	sending.Go(func() { s.send("uncovered", 1) })
	await.Receive(t, isOpen)

	s.send("label", 1)
	close(mayEnd)
	sending.Wait()

	require.Empty(t, s.log.All())
}

// waysWithContext returns a handler for each way in which a statement reaches the DB of a store
// with the handler's context.
func waysWithContext(t *testing.T, db database, statement string) map[string]handlerFunc {
	unrelated := t.Context()
	return map[string]handlerFunc{
		"statement": func(ctx context.Context) error { return db.exec(ctx, statement) },
		"tx-in-a-goroutine": func(ctx context.Context) error {
			done := make(chan error)
			go func() { done <- db.inTx(ctx, func(exec execFunc) error { return exec(unrelated, statement) }) }()
			return <-done
		},
	}
}

// waysWithoutContext is like [waysWithContext], for handlers that drop their context.
func waysWithoutContext(t *testing.T, db database, statement string) map[string]handlerFunc {
	unrelated := t.Context()
	return map[string]handlerFunc{
		"statement-without-context": func(context.Context) error { return db.exec(unrelated, statement) },
		"tx-without-context": func(context.Context) error {
			return db.inTx(unrelated, func(exec execFunc) error { return exec(unrelated, statement) })
		},
	}
}

func testSecondDatabase(t *testing.T, d dbtest.Driver) {
	// The two stores need not come from one package.
	for _, first := range []dbtest.Driver{d, dbtest.PGXPool} {
		p, other := newPublishing(t, first, idempotency.WithRetries(0)), open(t, d)
		for name, write := range waysWithContext(t, other, dbtest.WriteLabel) {
			p.add(name, func(ctx context.Context) error { _ = write(ctx); return p.db.write(ctx) })
		}
		idempotency.AddBatchHandler(p.Router, "batches", "batches", p.broker, func(msgs []*message.Message) error {
			_ = other.write(msgs[0].Context())
			return nil
		})
		p.start()

		p.sendToEach()

		dbtest.RequireEffects(t, p.db.Backend, map[string]int{})
		dbtest.RequireEffects(t, other.Backend, map[string]int{})
		p.requireDeadLetters(len(p.Handlers()), "DB of another store", "unprotectedtest/service.go:")
	}
}

// testSecondDatabaseOnPurpose has the ways to write to a second database that aren't refused.
func testSecondDatabaseOnPurpose(t *testing.T, d dbtest.Driver) {
	p, other := newPublishing(t, d, idempotency.WithRetries(0)), open(t, d)
	observe := func(ctx context.Context, _ idempotency.Result) { _ = other.write(ctx) }
	second, err := idempotency.New(other.store, idempotency.WithSubscriberID("nested"),
		idempotency.WithObservers(observe), idempotency.WithLogger(p.log.Logger()))
	require.NoError(t, err)
	nested := second.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		callback := waysWithContext(t, other, dbtest.WriteLabel)["tx-in-a-goroutine"]
		return nil, errors.Join(other.write(msg.Context()), idempotency.AfterCommit(msg.Context(), callback))
	})
	call := idempotency.Call[int, int]{Name: "pay", Do: func(ctx context.Context, _ string, _ int) (int, error) { return 0, other.write(ctx) }}

	p.add("pool", other.writeOnPool)
	p.add("after-commit", func(ctx context.Context) error { return idempotency.AfterCommit(ctx, other.write) })
	p.add("call", func(ctx context.Context) error { return dbtest.ErrorOf(call.Once(ctx, "1", 0)) })
	p.add("nested", func(ctx context.Context) error {
		return dbtest.ErrorOf(nested(message.NewMessageWithContext(ctx, "inner", nil)))
	})
	p.add("own-store", other.write)
	p.add("left-out", other.write)
	p.idem.Install(p.Router, "pool", "after-commit", "call", "nested")
	newService(t, other.store).idem.Install(p.Router, "own-store")
	p.startWithoutInstall()

	p.sendToEach()

	// The nested handler's callback and observer write too.
	p.requireDeadLetters(0)
	dbtest.RequireEffects(t, other.Backend, map[string]int{"label": len(p.Handlers()) + 2})
}

func testWriteWithoutContext(t *testing.T, d dbtest.Driver) {
	p, other := newPublishing(t, d, idempotency.WithRetries(1)), open(t, d)
	var runs atomic.Int64
	for store, db := range map[string]database{"own-": p.db, "other-": other} {
		for name, write := range waysWithoutContext(t, db, dbtest.WriteLabel) {
			swallowing := func(ctx context.Context) error {
				runs.Add(1)
				_ = write(ctx)
				return p.db.write(ctx)
			}
			p.add(store+name, swallowing)
		}
	}
	p.start()

	p.sendToEach()

	dbtest.RequireEffects(t, p.db.Backend, map[string]int{})
	dbtest.RequireEffects(t, other.Backend, map[string]int{})
	p.requireDeadLetters(len(p.Handlers()), "write needs the message's context", "unprotectedtest/service.go:")
	require.EqualValues(t, 2*len(p.Handlers()), runs.Load(), "each event has one retry")
}

func testReadWithoutContext(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := newService(t, db.store)
	for name, read := range waysWithoutContext(t, db, read) {
		s.add(name, func(ctx context.Context) error { return errors.Join(read(ctx), db.write(ctx)) })
	}
	s.start()

	for handler := range s.Handlers() {
		s.send(handler, 2)
		s.requireReport(handler, "without the message's context", "unprotectedtest/service.go:")
	}

	dbtest.RequireEffects(t, db.Backend, map[string]int{"label": 2 * len(s.Handlers())})
}

func testReadsOfASecondDatabase(t *testing.T, d dbtest.Driver) {
	s, other := newService(t, open(t, d).store), open(t, d)
	for name, read := range waysWithContext(t, other, read) {
		s.add(name, read)
	}
	for name, read := range waysWithoutContext(t, other, read) {
		s.add(name, read)
	}
	s.start()

	for handler := range s.Handlers() {
		s.send(handler, 1)
	}

	require.Empty(t, s.log.All())
}

func testShards(t *testing.T, d dbtest.Driver) {
	acme, globex := open(t, d), open(t, d)
	store, err := shards.New(map[string]shards.Shard{"acme": acme.store, "globex": globex.store}, func(string) string { return "acme" })
	require.NoError(t, err)
	s, refusals := newService(t, store, idempotency.WithRetries(0)), make(chan error, 1)
	s.add("right", acme.write)
	s.add("wrong", globex.write).AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			refusals <- dbtest.ErrorOf(next(msg))
			return nil, nil
		}
	})
	s.start()

	s.send("right", 100)
	require.Empty(t, s.log.All())
	s.send("wrong", 1)

	require.ErrorContains(t, await.Receive(t, refusals), "store or shard that holds the event's claim")
	dbtest.RequireEffects(t, acme.Backend, map[string]int{"label": 100})
	dbtest.RequireEffects(t, globex.Backend, map[string]int{})
}

func testTxWithoutContext(t *testing.T, d dbtest.Driver) {
	p, unrelated := newPublishing(t, d, idempotency.WithRetries(0)), t.Context()
	swallowing := func(ctx context.Context) error {
		_ = p.db.inTx(unrelated, func(exec execFunc) error { return exec(ctx, dbtest.WriteLabel) })
		return p.db.write(ctx)
	}
	p.add("label", swallowing)
	// Package postgres gives the pool's own transaction to a goroutine that it can't link to a
	// handler, so it never sees that transaction's statements.
	if d != dbtest.PGXPool {
		p.add("goroutine", func(ctx context.Context) error {
			done := make(chan error)
			go func() { done <- swallowing(ctx) }()
			return <-done
		})
	}
	idempotency.AddBatchHandler(p.Router, "batches", "batches", p.broker, func(msgs []*message.Message) error {
		return swallowing(msgs[0].Context())
	})
	p.start()

	p.sendToEach()

	dbtest.RequireEffects(t, p.db.Backend, map[string]int{})
	p.requireDeadLetters(len(p.Handlers()), "write needs the message's context", "BeginTx")
}

func testOnPurpose(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0), idempotency.WithUnprotectedWrites("pool", "outer", "second", "no-context"))
	other := open(t, d)
	p.add("pool", p.db.writeOnPool)
	p.add("outer", writeInManagedTx).AddMiddleware(p.db.transactional)
	p.add("second", other.write)
	p.add("no-context", waysWithoutContext(t, p.db, dbtest.WriteLabel)["statement-without-context"])
	p.add("unnamed", other.write)
	p.start()

	p.send("pool", 100)
	p.sendToEach()

	require.Len(t, p.log.With("handler=unnamed"), len(p.log.All()))
	p.requireDeadLetters(1, "DB of another store")
	dbtest.RequireEffects(t, p.db.Backend, map[string]int{"label": 101 + 1 + 1})
	dbtest.RequireEffects(t, other.Backend, map[string]int{"label": 1})
}
