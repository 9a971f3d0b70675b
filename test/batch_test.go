package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
)

func TestBatch(t *testing.T) {
	t.Parallel()

	inBubble(t, "IsWhatGatheredWhileTheLastOneRan", func(t *testing.T) {
		b := setupBatching(t)
		var sorted []string
		b.store.claimBatch = func(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
			for _, c := range claims {
				sorted = append(sorted, c.EventID)
			}
			return b.mem.ClaimBatch(ctx, claims)
		}

		msgs := b.send(orders("lone", "c", "a", "b")...)
		require.Equal(t, []string{"lone"}, b.called(), "a lone event does not wait")
		wait(step)
		require.Equal(t, "ack none none none", replies(msgs))
		wait(step)

		require.Equal(t, "ack ack ack ack", replies(msgs))
		require.Equal(t, []string{"lone", "c a b"}, b.called())
		require.Equal(t, []string{"a", "b", "c"}, sorted)
		require.Equal(t, []string{"lone", "c", "a", "b"}, b.mem.Effects())
		require.Equal(t, []string{"processed in 1"}, b.attempts("lone"))
		require.Equal(t, []string{"processed in 3"}, b.attempts("b"))
		require.Equal(t, step, b.results["b"][0].HandlerDuration)
		require.Empty(t, b.ownLogs())
	})

	inBubble(t, "HasOnlyNewEvents", func(t *testing.T) {
		b := setupBatching(t)
		b.together(orders("old", "reused")...)
		conflict := order("reused")
		conflict.Payload = []byte("other")

		b.send(order("next"))
		msgs := b.send(order("a"), order("old"), conflict, order("b"), order("a"))
		wait(time.Minute)

		require.Equal(t, "ack ack nack ack ack", replies(msgs))
		require.Equal(t, []string{"lone", "old", "reused", "next", "a", "b"}, b.mem.Effects())
		require.ElementsMatch(t, []string{"processed in 2", "duplicate in 4"}, b.attempts("a"))
		require.Equal(t, []string{"processed in 2", "duplicate in 5"}, b.attempts("old"))
		require.Equal(t, []string{"processed in 2", "conflict in 5"}, b.attempts("reused"))
	})

	inBubble(t, "LooksForDuplicatesFirstWhileTheyKeepComing", func(t *testing.T) {
		b, looks := setupBatching(t), make(chan string, 10)
		b.store.claimBatch = func(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
			if transaction.HasDuplicatesHint(ctx) {
				looks <- claims[0].EventID
			}
			return b.mem.ClaimBatch(ctx, claims)
		}

		for _, ids := range []string{"a b", "a c", "b d", "e f", "g h"} {
			b.send(order("before " + ids))
			b.send(orders(strings.Fields(ids)...)...)
			wait(time.Minute)
		}

		require.Len(t, looks, 2)
		require.Equal(t, "be", <-looks+<-looks)
	})

	inBubble(t, "GoesOnWithoutAnEventThatIsRefused", func(t *testing.T) {
		b := setupBatching(t, idempotency.WithReplayHorizon(time.Hour, func(msg *message.Message, _ string) (time.Time, error) {
			return time.Now().Add(-2 * time.Hour * time.Duration(strings.Count(msg.UUID, "old"))), nil
		}))

		msgs := b.together(orders("a", "old", "b")...)

		require.Equal(t, "ack nack ack", replies(msgs))
		require.Equal(t, []string{"lone", "a b"}, b.called())
		require.Equal(t, []string{"refused in 1"}, b.attempts("old"))
	})

	inBubble(t, "LeavesOutAMessageThatTheBrokerHasRecalled", func(t *testing.T) {
		b := setupBatching(t)
		msgs := orders("early", "a", "late", "b")
		early, recallEarly := context.WithCancel(t.Context())
		late, recallLate := context.WithCancel(t.Context())
		msgs[0].SetContext(early)
		msgs[2].SetContext(late)
		b.store.claimBatch = func(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
			recallLate()
			return b.mem.ClaimBatch(ctx, claims)
		}

		b.send(order("lone"))
		b.send(msgs...)
		recallEarly()
		wait(time.Minute)

		require.Equal(t, "nack ack nack ack", replies(msgs))
		require.Equal(t, []string{"lone", "a b"}, b.called())
	})

	inBubble(t, "GivesEachMessageItsOwnContext", func(t *testing.T) {
		type tenantKey struct{}
		b, msgs := setupBatching(t), orders("a", "b")
		for _, msg := range msgs {
			msg.SetContext(context.WithValue(t.Context(), tenantKey{}, "tenant of "+msg.UUID))
		}
		var seen []string
		var kept *message.Message
		var afterCommit []string
		b.then = inBatches(func(batch []*message.Message) (err error) {
			for _, msg := range batch {
				key, _ := idempotency.KeyFromContext(msg.Context())
				seen, kept = append(seen, fmt.Sprint(key, ": ", msg.Context().Value(tenantKey{}))), msg
				err = errors.Join(err, idempotency.AfterCommit(msg.Context(), func(context.Context) error {
					<-time.After(step)
					//nolint:contextcheck // A function may publish with the context of any event.
					require.False(t, handlerctx.AwaitsCommit(batch[0].Context()))
					afterCommit = append(afterCommit, fmt.Sprint(key.EventID, " saw ", b.mem.Effects(), " ", replies(msgs)))
					return nil
				}))
			}
			return err
		})

		b.together(msgs...)

		require.Equal(t, []string{"count/a: tenant of uuid of a", "count/b: tenant of uuid of b"}, seen)
		require.Equal(t, []string{"a saw [lone a b] none none", "b saw [lone a b] none none"}, afterCommit)
		_, err := idempotency.TxFromContext[any](kept.Context())
		require.ErrorIs(t, err, idempotency.ErrTxEnded)
	})

	for name, hanging := range map[string]int{"None": 0, "One": 1, "All": 200} {
		inBubble(t, "ShortensAfterCommitOnlyOnceAFunctionHangs/"+name, func(t *testing.T) {
			b := setupBatching(t)
			var called, completed int
			b.then = inBatches(func(msgs []*message.Message) (err error) {
				for i, msg := range msgs {
					err = errors.Join(err, idempotency.AfterCommit(msg.Context(), func(ctx context.Context) error {
						if called++; i < hanging {
							<-ctx.Done()
						} else if <-time.After(200 * time.Millisecond); ctx.Err() == nil {
							completed++
						}
						return ctx.Err()
					}))
				}
				return err
			})

			msgs := b.together(orders(numbers(0, 200)...)...)

			require.NotContains(t, replies(msgs), "n")
			require.Equal(t, 200, called)
			require.Equal(t, 200-hanging, completed)
		})
	}

	inBubble(t, "DoesNotGoToAStoppedHandlerOfTheSameName", func(t *testing.T) {
		b := newBatching(t)
		b.middleware(t, b.store).Install(b.Router)
		b.addConsumer("other", "others", createLabel)
		old := idempotency.AddBatchHandler(b.Router, "count", "orders", make(eagerSubscriber), func([]*message.Message) error { return nil })
		b.start(t)
		old.Stop()
		<-old.Stopped()
		b.add("count")
		require.NoError(t, b.RunHandlers(t.Context()))

		b.together(orders("a", "b")...)

		require.ElementsMatch(t, []string{"lone", "a", "b"}, b.mem.Effects())
		require.Empty(t, b.logs.With("one by one"), "a handler that is added after Run gets batches")
	})

	inBubble(t, "DoesNotGoToAStoppedHandlerThatAPlainOneReplaced", func(t *testing.T) {
		b := newBatching(t)
		b.middleware(t, b.store).Install(b.Router)
		b.addConsumer("other", "others", createLabel)
		old := idempotency.AddBatchHandler(b.Router, "count", "orders", make(eagerSubscriber),
			func([]*message.Message) error { return nil })
		b.start(t)
		old.Stop()
		<-old.Stopped()
		b.AddConsumerHandler("count", "orders", b.in, func(msg *message.Message) error {
			return b.handle([]*message.Message{msg})
		})
		require.NoError(t, b.RunHandlers(t.Context()))

		b.together(orders("a", "b")...)

		require.ElementsMatch(t, []string{"lone", "a", "b"}, b.mem.Effects())
	})

	inBubble(t, "IsBoundedInEventsAndBytes", func(t *testing.T) {
		b := setupBatching(t)
		var many []*message.Message
		for i := range 1002 {
			many = append(many, order(fmt.Sprint(i)))
		}
		large := orders("a", "b", "c", "huge", "d", "e")
		for _, msg := range large {
			msg.Metadata.Set("note", strings.Repeat("x", 1<<19))
			msg.Payload = make([]byte, 1<<20)
		}
		large[3].Payload = make([]byte, 5<<20)

		b.together(many...)
		b.send(order("another"))
		b.send(large...)
		wait(time.Minute)

		require.Equal(t, []string{"processed in 1000"}, b.attempts("999"))
		require.Equal(t, []string{"1000 1001", "another", "a b", "c", "huge", "d e"}, b.called()[2:])
	})

	inBubble(t, "DoesNotWaitLongForOneThatHangs", func(t *testing.T) {
		b, release := setupBatching(t), make(chan struct{})
		b.then = func(msgs []*message.Message) error {
			if eventIDs(msgs)[0] == "a" {
				<-release
			}
			return nil
		}
		hanging := b.send(orders("lone", "a", "b")...)
		wait(step)

		later := b.send(orders("c", "d")...)
		wait(2 * time.Second)

		require.Equal(t, "ack none none ack ack", replies(append(hanging, later...)))
		close(release)
	})

	inBubble(t, "WaitsForAllThatAreQueuedBeforeIt", func(t *testing.T) {
		b := setupBatching(t)
		b.then = func([]*message.Message) error { <-time.After(400 * time.Millisecond); return nil }
		large := orders("lone", "a", "b", "c", "d", "e")
		for _, msg := range large {
			msg.Payload = make([]byte, 3<<20)
		}

		b.send(large...)
		wait(1100 * time.Millisecond)

		require.Equal(t, []string{"lone", "a", "b"}, b.called())
		wait(time.Minute)
	})

	for isReadCommitted, calls := range map[bool][]string{true: {"lone", "a b", "c d"}, false: {"lone", "a b"}} {
		inBubble(t, fmt.Sprint("BeginsDuringTheLastCommitOnlyAtReadCommitted/", isReadCommitted), func(t *testing.T) {
			b := setupBatching(t)
			b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
				return hookedTx{Tx: tx, isReadCommitted: isReadCommitted, commit: func(ctx context.Context) error {
					<-time.After(10 * step)
					return tx.Commit(ctx, nil)
				}}
			}
			msgs := b.send(orders("lone", "a", "b")...)
			wait(step)
			b.send(orders("c", "d")...)

			wait(5 * step)

			require.Equal(t, calls, b.called())
			require.Equal(t, "ack none none", replies(msgs))
			wait(time.Minute)
		})
	}

	inBubble(t, "CommitsAlthoughTheRouterCloses", func(t *testing.T) {
		b := setupBatching(t)
		b.then = inBatches(func(msgs []*message.Message) error {
			<-time.After(inGrace)
			return nil
		})
		running := b.send(orders("lone", "a", "b")...)
		wait(step)
		waiting := b.send(orders("c", "d")...)

		require.NoError(t, b.Close())
		wait(time.Minute)

		require.Equal(t, "ack ack ack nack nack", replies(append(running, waiting...)))
		require.Equal(t, []string{"lone", "a", "b"}, b.mem.Effects())
	})

	inBubble(t, "LogsNoFailureWhenTheRouterCloses", func(t *testing.T) {
		b := setupBatching(t)
		b.then = inBatches(func(msgs []*message.Message) error {
			<-msgs[0].Context().Done()
			return msgs[0].Context().Err()
		})
		msgs := b.send(orders("lone", "a", "b")...)
		wait(step)

		require.NoError(t, b.Close())
		wait(time.Minute)

		require.Equal(t, "ack nack nack", replies(msgs))
		require.Equal(t, []string{"lone", "a b"}, b.called())
		require.Empty(t, b.ownLogs())
	})
}

// brokerHooks marks a message of a subscriber with parking, and keeps the verdict.
type brokerHooks struct {
	retryHooks
	verdict *parked.Verdict
}

func (brokerHooks) Retry() *parked.Leased { return nil }

func (t brokerHooks) Park(_ context.Context, v parked.Verdict) (parked.State, error) {
	*t.verdict = v
	return v.State, nil
}

func TestBatchWithParking(t *testing.T) {
	t.Parallel()
	withHooks := func(msg *message.Message, hooks parked.Hooks) *message.Message {
		msg.SetContext(context.WithValue(context.Background(), parked.HooksKey{}, hooks))
		return msg
	}

	inBubble(t, "RunsRetriesAlone", func(t *testing.T) {
		b := setupBatching(t)

		b.together(order("a"), withHooks(order("retry"), retryHooks{}), order("b"))

		require.Equal(t, []string{"lone", "retry", "a b"}, b.called())
	})

	inBubble(t, "SetsAsideAConflictThatAppearsAfterAFailure", func(t *testing.T) {
		b := setupBatching(t)
		b.then = inBatches(func([]*message.Message) error { return errPaper })
		b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
			return hookedTx{Tx: tx, rollback: func(ctx context.Context) error {
				// Another instance processes an event with the same ID and other content.
				other := order("b")
				other.Payload = []byte("other")
				idem, _ := idempotency.New(b.mem, idempotency.WithSubscriberID("count"))
				err := tx.Rollback(ctx)
				_, otherErr := idem.Middleware(createLabel)(other)
				return errors.Join(err, otherErr)
			}}
		}
		var verdict parked.Verdict

		b.together(order("a"), withHooks(order("b"), brokerHooks{verdict: &verdict}))

		require.ErrorIs(t, verdict.Err, idempotency.ErrConflict)
		require.True(t, verdict.IsAside && verdict.DespiteClaim)
	})
}

// slots counts what messages do with their slots, as kafkamessage.Parallel would.
type slots struct {
	mu   sync.Mutex
	lent map[string]bool
}

func (s *slots) give(msgs ...*message.Message) []*message.Message {
	for _, msg := range msgs {
		msg.SetContext(context.WithValue(context.Background(), struct{ IdempotencyBatchSlot bool }{}, func(isNeeded bool) {
			s.mu.Lock()
			defer s.mu.Unlock()
			if s.lent[msg.UUID] = true; isNeeded {
				delete(s.lent, msg.UUID)
			}
		}))
	}
	return msgs
}

func (s *slots) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.lent)
}

func TestSlotsOfBatches(t *testing.T) {
	t.Parallel()

	inBubble(t, "AreLentUntilTheEventsGoOnAlone", func(t *testing.T) {
		b, s := setupBatching(t), &slots{lent: make(map[string]bool)}
		b.then = inBatches(func([]*message.Message) error { return errPaper })

		b.send(s.give(orders("lone", "a", "b")...)...)
		require.Zero(t, s.count())
		wait(step)
		require.Equal(t, 2, s.count())
		wait(2 * step)

		require.Len(t, b.called(), 4)
		require.Zero(t, s.count())
		wait(step)
	})

	inBubble(t, "AreTakenBackOnlyOnce", func(t *testing.T) {
		b, msg, requests := setupBatching(t), order("a"), make(chan bool, 10)
		b.then = func([]*message.Message) error { return errPaper }
		msg.SetContext(context.WithValue(t.Context(), struct{ IdempotencySlot bool }{}, func(isNeeded bool) { requests <- isNeeded }))

		b.together(msg)

		require.Len(t, b.attempts("a"), 4)
		require.Len(t, requests, 1)
	})

	inBubble(t, "AreNotAwaited", func(t *testing.T) {
		b, msgs := setupBatching(t), orders("a", "b")
		b.then = inBatches(func([]*message.Message) error { return errPaper })
		for _, msg := range msgs {
			msg.SetContext(context.WithValue(t.Context(), struct{ IdempotencySlot bool }{}, func(isNeeded bool) {
				if isNeeded {
					<-t.Context().Done()
				}
			}))
		}

		require.Equal(t, "ack ack", replies(b.together(msgs...)))
	})

	inBubble(t, "AreKeptWhileManyBatchesHang", func(t *testing.T) {
		b, s, release := setupBatching(t), &slots{lent: make(map[string]bool)}, make(chan struct{})
		b.then = inBatches(func([]*message.Message) error { <-release; return nil })

		b.send(order("lone"))
		for i := range 5 {
			b.send(s.give(orders(fmt.Sprint("a", i), fmt.Sprint("b", i))...)...)
			wait(2 * time.Second)
		}

		require.Len(t, b.called(), 6)
		require.Equal(t, 4, s.count())
		close(release)
	})
}

func TestBatchOfDebezium(t *testing.T) {
	t.Parallel()
	for _, file := range []string{"postgresql", "mysql"} {
		inBubble(t, file, func(t *testing.T) {
			b := setupBatching(t, idempotency.WithDebezium())
			var msgs []*message.Message
			for _, record := range debeziumtest.Read(t, file) {
				msgs = append(msgs, record.Message())
			}

			b.send(msgs...)
			wait(time.Minute)

			require.NotContains(t, replies(msgs), "n")
			require.Len(t, b.called(), 2, "the first record runs alone, and all others together")
			require.Len(t, b.mem.Effects(), debeziumtest.Changes+4, "only the rows of the two snapshots have further effects")
		})
	}
}
