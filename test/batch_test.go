package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/debeziumtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// step is how long each call of a batch handler takes, so that the next events gather meanwhile.
const step = 10 * time.Millisecond

const batchFailed = "info: batch failed; its events go on alone"

// batching is a router with a batch handler, which writes the event ID of each message.
type batching struct {
	*router
	mem   *idempotencytest.MemStore
	store *batchingStore
	logs  *logtest.Log
	in    eagerSubscriber
	// then runs after the handler has written. It may be nil.
	then func(msgs []*message.Message) error

	mu      sync.Mutex
	calls   []string
	results map[string][]idempotency.Result
}

// batchingStore has hooks for the batches of a MemStore.
type batchingStore struct {
	idempotency.Store
	idempotency.CallLedger
	claimBatch func(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error)
	wrap       func(tx idempotency.Tx) idempotency.Tx
}

func (s *batchingStore) ClaimBatch(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	tx, records, err := s.claimBatch(ctx, claims)
	if tx != nil && s.wrap != nil {
		tx = s.wrap(tx)
	}
	return tx, records, err
}

// hookedTx is the transaction of a batch. A nil function changes nothing.
type hookedTx struct {
	idempotency.Tx
	commit, rollback func(ctx context.Context) error
	isReadCommitted  bool
}

func (tx hookedTx) Unwrap() idempotency.Tx { return tx.Tx }
func (tx hookedTx) IsReadCommitted() bool  { return tx.isReadCommitted }

func (tx hookedTx) Commit(ctx context.Context, produced []*message.Message) error {
	if tx.commit != nil {
		return tx.commit(ctx)
	}
	return tx.Tx.Commit(ctx, produced)
}

func (tx hookedTx) Rollback(ctx context.Context) error {
	if tx.rollback != nil {
		return tx.rollback(ctx)
	}
	return tx.Tx.Rollback(ctx)
}

func newBatching(t *testing.T) *batching {
	t.Helper()
	b := &batching{router: newRouter(t), mem: idempotencytest.NewMemStore(), logs: &logtest.Log{}, in: make(eagerSubscriber), results: make(map[string][]idempotency.Result)}
	b.store = &batchingStore{Store: b.mem, CallLedger: b.mem, claimBatch: b.mem.ClaimBatch}
	return b
}

func setupBatching(t *testing.T, opts ...idempotency.Option) *batching {
	t.Helper()
	b := newBatching(t)
	b.middleware(t, b.store, opts...).Install(b.Router)
	b.add("count")
	b.start(t)
	return b
}

func (b *batching) middleware(t *testing.T, store idempotency.Store, opts ...idempotency.Option) *idempotency.Middleware {
	t.Helper()
	idem, err := idempotency.New(store, append(opts, idempotency.WithLogger(b.logs.Brief()), idempotency.WithObserver(func(_ context.Context, r idempotency.Result) {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.results[r.Key.EventID] = append(b.results[r.Key.EventID], r)
	}))...)
	require.NoError(t, err)
	return idem
}

func (b *batching) add(name string) {
	idempotency.AddBatchHandler(b.Router, name, "orders", b.in, func(msgs []*message.Message) error {
		ids := eventIDs(msgs)
		b.mu.Lock()
		b.calls = append(b.calls, strings.Join(ids, " "))
		b.mu.Unlock()
		for i, msg := range msgs {
			tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](msg.Context())
			if err != nil {
				return err
			}
			if err := tx.Write(ids[i]); err != nil {
				return err
			}
		}
		<-time.After(step)
		if b.then == nil {
			return nil
		}
		return b.then(msgs)
	})
}

func eventIDs(msgs []*message.Message) []string {
	ids := make([]string, len(msgs))
	for i, msg := range msgs {
		ids[i] = msg.Metadata.Get(idempotency.EventIDMetadata)
	}
	return ids
}

// send delivers messages at the same moment, in order.
func (b *batching) send(msgs ...*message.Message) []*message.Message {
	for _, msg := range msgs {
		b.in <- msg
		synctest.Wait()
	}
	return msgs
}

// together delivers an event that runs alone, so that the messages form the next batch. It returns when all have ended.
func (b *batching) together(msgs ...*message.Message) []*message.Message {
	b.send(order("lone"))
	b.send(msgs...)
	wait(time.Minute)
	return msgs
}

func orders(eventIDs ...string) (msgs []*message.Message) {
	for _, id := range eventIDs {
		msgs = append(msgs, order(id))
	}
	return msgs
}

// called returns the event IDs of each call of the handler.
func (b *batching) called() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.calls)
}

// attempts returns outcome and batch size of each attempt.
func (b *batching) attempts(eventID string) (attempts []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range b.results[eventID] {
		attempts = append(attempts, fmt.Sprint(r.Outcome, " in ", r.BatchSize))
	}
	return attempts
}

// ownLogs leaves out that the store of these tests lacks some interfaces.
func (b *batching) ownLogs() []string {
	return slices.DeleteFunc(b.logs.All(), func(line string) bool { return strings.Contains(line, "lacks") })
}

// replies returns what the broker has got for each message.
func replies(msgs []*message.Message) string {
	words := make([]string, len(msgs))
	for i, msg := range msgs {
		select {
		case <-msg.Acked():
			words[i] = "ack"
		case <-msg.Nacked():
			words[i] = "nack"
		default:
			words[i] = "none"
		}
	}
	return strings.Join(words, " ")
}

// inBatches calls fn unless an event is alone.
func inBatches(fn func(msgs []*message.Message) error) func(msgs []*message.Message) error {
	return func(msgs []*message.Message) error {
		if len(msgs) == 1 {
			return nil
		}
		return fn(msgs)
	}
}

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
		require.ElementsMatch(t, []string{"processed in 2", "duplicate in 1"}, b.attempts("a"))
		require.Equal(t, []string{"processed in 2", "duplicate in 4"}, b.attempts("old"))
		require.Equal(t, []string{"processed in 2", "conflict in 4"}, b.attempts("reused"))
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
		var kept context.Context
		var afterCommit sync.Map
		b.then = inBatches(func(batch []*message.Message) (err error) {
			for i, msg := range batch {
				key, _ := idempotency.KeyFromContext(msg.Context())
				seen, kept = append(seen, fmt.Sprint(key, ": ", msg.Context().Value(tenantKey{}))), msg.Context() //nolint:fatcontext // It is only kept.
				err = errors.Join(err, idempotency.AfterCommit(msg.Context(), func(context.Context) error {
					afterCommit.Store(key.EventID, fmt.Sprint(b.mem.Effects(), replies(msgs[i:i+1])))
					return nil
				}))
			}
			return err
		})

		b.together(msgs...)

		require.Equal(t, []string{"count/a: tenant of uuid of a", "count/b: tenant of uuid of b"}, seen)
		for _, id := range []string{"a", "b"} {
			saw, _ := afterCommit.Load(id)
			require.Equal(t, "[lone a b]none", saw)
		}
		_, err := idempotency.TxFromContext[any](kept)
		require.ErrorIs(t, err, idempotency.ErrTxEnded)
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
			<-msgs[1].Context().Done()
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
}

func TestFailedBatch(t *testing.T) {
	t.Parallel()
	for name, trouble := range map[string]func(b *batching){
		"Error": func(b *batching) { b.then = inBatches(func([]*message.Message) error { return errPaper }) },
		"ErrorThatLooksLikeTheStores": func(b *batching) {
			b.then = inBatches(func([]*message.Message) error { return errors.ErrUnsupported })
		},
		"Panic": func(b *batching) {
			b.then = inBatches(func(msgs []*message.Message) error { return msgs[len(msgs)].Context().Err() })
		},
		"Goexit": func(b *batching) { b.then = inBatches(func([]*message.Message) error { runtime.Goexit(); return nil }) },
		"Nack": func(b *batching) {
			b.then = inBatches(func(msgs []*message.Message) error { msgs[1].Nack(); return nil })
		},
		"MarkRollback": func(b *batching) {
			b.then = inBatches(func(msgs []*message.Message) error { return idempotency.MarkRollback(msgs[1].Context(), errPaper) })
		},
		"EarlyAckAndChanges": func(b *batching) {
			b.then = inBatches(func(msgs []*message.Message) error {
				msgs[1].Ack()
				msgs[1].Metadata.Set(idempotency.EventIDMetadata, "changed")
				clear(msgs[1].Payload)
				return errPaper
			})
		},
		"RefusedCommit": func(b *batching) {
			b.then = inBatches(func([]*message.Message) error { b.mem.FailCommit(idempotency.ErrRolledBack); return nil })
		},
		"Outage": func(b *batching) {
			b.store.claimBatch = func(context.Context, []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
				return nil, nil, errDown
			}
		},
		"StoreWithoutAnswer": func(b *batching) {
			b.store.claimBatch = func(context.Context, []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
				return nil, nil, nil
			}
		},
		"StoreThatPanics": func(b *batching) { b.store.claimBatch = nil },
	} {
		inBubble(t, "DoesNotCount/"+name, func(t *testing.T) {
			b := setupBatching(t, idempotency.WithRetries(0))
			trouble(b)

			msgs := b.together(orders("a", "b", "c")...)

			require.Equal(t, "ack ack ack", replies(msgs))
			require.ElementsMatch(t, []string{"lone", "a", "b", "c"}, b.mem.Effects())
			require.Equal(t, []string{"processed in 1"}, b.attempts("b"))
			require.Equal(t, order("b").Payload, msgs[1].Payload)
			require.Equal(t, []string{batchFailed}, b.ownLogs())
		})
	}

	inBubble(t, "EndsTheContextsOfAllMessagesAfterAPanic", func(t *testing.T) {
		b := setupBatching(t)
		var kept context.Context
		b.then = inBatches(func(msgs []*message.Message) error {
			kept = msgs[1].Context() //nolint:fatcontext // It is only kept.
			return msgs[len(msgs)].Context().Err()
		})

		b.together(orders("a", "b")...)

		require.ErrorIs(t, idempotency.MarkRollback(kept, nil), idempotency.ErrTxEnded)
	})

	inBubble(t, "IsBrokenOnlyOnceByABadEvent", func(t *testing.T) {
		b, dead := newBatching(t), &topic{}
		poison, err := middleware.PoisonQueue(dead, "dead")
		require.NoError(t, err)
		b.AddMiddleware(poison, middleware.Retry{MaxRetries: 2, InitialInterval: step, MaxInterval: step}.Middleware)
		b.middleware(t, b.store, idempotency.WithRetries(1)).Install(b.Router)
		b.add("count")
		b.then = func(msgs []*message.Message) error {
			if slices.Contains(eventIDs(msgs), "bad") {
				return errPaper
			}
			return nil
		}
		b.start(t)

		msgs := b.send(orders("lone", "a", "bad")...)
		for i := range 500 {
			msgs = append(msgs, b.send(order(fmt.Sprint(i)))...)
			wait(step / 3)
		}
		wait(time.Minute)

		require.NotContains(t, replies(msgs), "n")
		require.Len(t, b.mem.Effects(), 502)
		require.Equal(t, []string{"bad"}, eventIDs(dead.messages))
		require.Len(t, b.attempts("bad"), 6)
		require.Len(t, b.logs.With(batchFailed), 1)
	})

	for name, isCommitted := range map[string]bool{"Committed": true, "RolledBack": false} {
		inBubble(t, "WithoutAnAnswerToCommit/"+name, func(t *testing.T) {
			b := setupBatching(t)
			b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
				return hookedTx{Tx: tx, commit: func(ctx context.Context) error {
					if isCommitted {
						return errors.Join(errDown, tx.Commit(ctx, nil))
					}
					return errors.Join(errDown, tx.Rollback(ctx))
				}}
			}
			hints := make(chan string, 10)
			b.then = func(msgs []*message.Message) (err error) {
				for i, id := range eventIDs(msgs) {
					err = errors.Join(err, idempotency.AfterCommit(msgs[i].Context(), func(context.Context) error { hints <- id; return nil }))
				}
				return err
			}

			msgs := b.together(orders("a", "b")...)

			require.Equal(t, "ack ack", replies(msgs))
			require.ElementsMatch(t, []string{"lone", "a", "b"}, b.mem.Effects())
			require.Len(t, hints, 3)
			require.ElementsMatch(t, []string{"lone", "a", "b"}, []string{<-hints, <-hints, <-hints})
			require.Equal(t, []string{"processed in 1"}, b.attempts("b"))
		})
	}

	inBubble(t, "FailsAllEventsIfTheHandlerHasCommitted", func(t *testing.T) {
		b := setupBatching(t)
		b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
			return hookedTx{Tx: tx, rollback: func(ctx context.Context) error { return errors.Join(idempotency.ErrTxEnded, tx.Rollback(ctx)) }}
		}
		b.then = inBatches(func([]*message.Message) error { return errPaper })

		msgs := b.together(orders("a", "b")...)

		require.Equal(t, "nack nack", replies(msgs))
		require.Equal(t, []string{"lone", "a b"}, b.called(), "another attempt would repeat the writes")
		require.ErrorContains(t, b.results["b"][0].Err, "committed part of its work")
	})

	inBubble(t, "MakesEachCallOnceAndAlone", func(t *testing.T) {
		b := setupBatching(t)
		var made atomic.Int64
		call := idempotency.Call[string, string]{Name: "capture", Do: func(_ context.Context, _, request string) (string, error) {
			made.Add(1)
			return request, nil
		}}
		b.then = func(msgs []*message.Message) error {
			for i, id := range eventIDs(msgs) {
				if _, err := call.Once(msgs[i].Context(), id, id); err != nil {
					return err
				}
			}
			return nil
		}

		msgs := b.together(orders("a", "b", "c")...)

		require.Equal(t, "ack ack ack", replies(msgs))
		require.ElementsMatch(t, []string{"lone", "a", "b", "c"}, b.mem.Effects())
		require.EqualValues(t, 4, made.Load())
	})
}

// brokerTicket marks a message of a subscriber with parking, and keeps the verdict.
type brokerTicket struct {
	retryTicket
	verdict *parked.Verdict
}

func (brokerTicket) Retry() *parked.Leased { return nil }

func (t brokerTicket) Park(_ context.Context, v parked.Verdict) (parked.State, error) {
	*t.verdict = v
	return v.State, nil
}

func TestBatchWithParking(t *testing.T) {
	t.Parallel()
	withTicket := func(msg *message.Message, ticket parked.Ticket) *message.Message {
		msg.SetContext(context.WithValue(context.Background(), parked.TicketKey{}, ticket))
		return msg
	}

	inBubble(t, "RunsRetriesAlone", func(t *testing.T) {
		b := setupBatching(t)

		b.together(order("a"), withTicket(order("retry"), retryTicket{}), order("b"))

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

		b.together(order("a"), withTicket(order("b"), brokerTicket{verdict: &verdict}))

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
		msg.SetContext(context.WithValue(context.Background(), struct{ IdempotencySlot bool }{}, func(isNeeded bool) {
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
		wait(step)

		require.Len(t, b.called(), 4)
		require.Zero(t, s.count())
		wait(step)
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

func TestEventsOneByOne(t *testing.T) {
	t.Parallel()
	const oneByOne = "the batch handler gets its events one by one; "

	for name, c := range map[string]struct {
		store  func(b *batching) idempotency.Store
		reason string
	}{
		"Wrapper":  {func(b *batching) idempotency.Store { return struct{ idempotency.Store }{b.mem} }, "has no ClaimBatch of its own"},
		"Embedder": {func(b *batching) idempotency.Store { return &faultyStore{MemStore: b.mem} }, "has no ClaimBatch of its own"},
		"Refusal": {func(b *batching) idempotency.Store {
			b.store.claimBatch = func(context.Context, []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
				return nil, nil, fmt.Errorf("%w: shards", errors.ErrUnsupported)
			}
			return b.store
		}, "shards"},
	} {
		inBubble(t, "BecauseOfTheStore/"+name, func(t *testing.T) {
			b := newBatching(t)
			b.middleware(t, c.store(b)).Install(b.Router)
			b.add("count")
			b.start(t)

			b.together(orders("a", "b")...)
			b.send(orders("c", "d")...)

			require.ElementsMatch(t, []string{"lone", "a", "b", "c", "d"}, b.called(), "later events do not even gather")
			require.Len(t, b.ownLogs(), 1)
			require.Len(t, b.logs.With(oneByOne, c.reason), 1)
			wait(step)
		})
	}

	for name, c := range map[string]struct {
		hasSlots bool
		pause    time.Duration
		reason   string
	}{
		"Subscriber":   {false, step, "its subscriber delivers one at a time"},
		"OneKey":       {true, step, "the same ordering key"},
		"NotAtLowRate": {true, 10 * step, ""},
	} {
		inBubble(t, "BecauseTheyNeverMeet/"+name, func(t *testing.T) {
			b, s := setupBatching(t), &slots{}

			for i := range 350 {
				msg := order(fmt.Sprint(i))
				if c.hasSlots {
					s.give(msg)
				}
				b.send(msg)
				wait(c.pause)
			}

			require.Len(t, b.ownLogs(), min(1, len(c.reason)))
			require.Equal(t, b.ownLogs(), b.logs.With(oneByOne, c.reason))
		})
	}

	inBubble(t, "AreNotLoggedIfSomeMeet", func(t *testing.T) {
		b := setupBatching(t)

		for i := range 350 {
			b.send(order(fmt.Sprint(i)))
			if i%50 > 0 {
				wait(step)
			}
			if i%50 == 1 {
				wait(step)
			}
		}

		require.Empty(t, b.ownLogs())
	})

	for name, wire := range map[string]func(t *testing.T, b *batching, handler string){
		"AddedAfterRun": func(t *testing.T, b *batching, handler string) {
			b.middleware(t, b.store).Install(b.Router)
			b.addConsumer("first", "others", createLabel)
			b.start(t)
			b.add(handler)
			require.NoError(t, b.RunHandlers(t.Context()))
		},
		"WithoutInstall": func(t *testing.T, b *batching, handler string) {
			b.add(handler)
			b.AddMiddleware(b.middleware(t, b.store).Middleware)
			b.start(t)
		},
	} {
		inBubble(t, "BecauseOfTheWiring/"+name, func(t *testing.T) {
			b, logs, handler := newBatching(t), logtest.Default(), fmt.Sprintf("%s-%p", name, t)
			wire(t, b, handler)

			b.together(orders("a", "b")...)

			require.Equal(t, []string{"lone", "a", "b"}, b.called())
			require.Len(t, b.mem.Effects(), 3)
			require.Len(t, logs.With(oneByOne, handler), 1)
		})
	}

	inBubble(t, "IfOuterMiddlewareChoosesTheirStores", func(t *testing.T) {
		b, other := newBatching(t), idempotencytest.NewMemStore()
		b.add("count")
		b.AddMiddleware(b.middleware(t, other).Middleware)
		b.middleware(t, b.store).Install(b.Router)
		b.start(t)

		b.together(orders("a", "b")...)

		require.Equal(t, []string{"lone", "a", "b"}, b.called())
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
