package idempotency_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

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
		var atRollback error
		b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
			return hookedTx{Tx: tx, rollback: func(ctx context.Context) error {
				_, atRollback = idempotency.TxFromContext[any](kept)
				return tx.Rollback(ctx)
			}}
		}

		b.together(orders("a", "b")...)

		require.ErrorIs(t, atRollback, idempotency.ErrTxEnded)
		require.ErrorIs(t, idempotency.MarkRollback(kept, nil), idempotency.ErrTxEnded)
	})

	inBubble(t, "IsBrokenOnlyOnceByABadEvent", func(t *testing.T) {
		b, dead := newBatching(t), &topic{}
		poison, err := middleware.PoisonQueue(dead, "dead")
		require.NoError(t, err)
		b.AddMiddleware(poison, middleware.Retry{MaxRetries: 2, InitialInterval: step, MaxInterval: step, ResetContextOnRetry: true}.Middleware)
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

	for want, finding := range map[string]error{"nack nack": idempotency.ErrTxEnded, "ack ack": nil} {
		inBubble(t, "WaitsToLearnWhetherTheHandlerHasCommitted/"+want, func(t *testing.T) {
			b := setupBatching(t)
			outage := failsFor(10*time.Minute, fault.ErrUnsettled)
			b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
				return hookedTx{Tx: tx, rollback: func(ctx context.Context) error { return cmp.Or(tx.Rollback(ctx), outage(), finding) }}
			}
			b.then = inBatches(func([]*message.Message) error { return errPaper })

			msgs := b.together(orders("a", "b")...)
			require.Equal(t, []string{"lone", "a b"}, b.called(), "another attempt could repeat the writes")
			wait(time.Hour)

			require.Equal(t, want, replies(msgs))
		})
	}

	inBubble(t, "DoesNotCommitAnEventThatWasNackedWhileItRan", func(t *testing.T) {
		b := setupBatching(t)
		msgs := orders("a", "b")
		b.then = func(batch []*message.Message) error {
			if slices.Contains(eventIDs(batch), "b") {
				msgs[1].Nack()
			}
			return nil
		}

		b.together(msgs...)

		require.Equal(t, []string{"lone", "a"}, b.mem.Effects())
	})

	for _, others := range [][]string{nil, {"lone", "a"}} {
		inBubble(t, fmt.Sprint("DoesNotCommitAnEventWhoseNestedHandlerGaveUp/", others), func(t *testing.T) {
			b := newBatching(t)
			b.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) { return next(msg.CopyWithContext()) }
			})
			b.middleware(t, b.store).Install(b.Router)
			b.add("count")
			down := setup(t, idempotency.WithMaxHold(time.Second))
			down.store.claim = func(context.Context, idempotency.Claim) error { return errDown }
			b.then = func(msgs []*message.Message) (err error) {
				if i := slices.Index(eventIDs(msgs), "b"); i >= 0 {
					nested := order("nested")
					nested.SetContext(msgs[i].Context())
					_, err = down.Middleware.Middleware(createLabel)(nested)
				}
				return err
			}
			b.start(t)

			b.send(orders(others...)...)
			msgs := b.send(order("b"))
			wait(time.Minute)

			require.Equal(t, "nack", replies(msgs))
			require.Equal(t, others, b.mem.Effects())
			require.Equal(t, []string{"returned in 1"}, b.attempts("b"))
		})
	}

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
