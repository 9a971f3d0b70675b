package idempotency_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

func TestOrderedBatch(t *testing.T) {
	t.Parallel()

	inBubble(t, "HasSeveralEventsOfAKeyDespiteDuplicates", func(t *testing.T) {
		b := setupOrdered(t)

		b.line(orders("a", "c", "a", "b", "c", "d")...)
		wait(time.Minute)

		require.Equal(t, []string{"a", "c b d"}, b.called())
		require.Zero(t, b.unfinished.Load())
		require.Empty(t, b.ownLogs())
	})

	conflict := func(id string) *message.Message {
		msg := order(id)
		msg.Payload = []byte("other")
		return msg
	}
	for name, bad := range map[string]*message.Message{
		"Error": order("bad"), "Conflict": conflict("a"), "ConflictInTheBatch": conflict("b"), "NoEventID": message.NewMessage("", nil),
	} {
		inBubble(t, "MakesADeadLetterInItsTurn/"+name, func(t *testing.T) {
			b := newOrdered(t)
			b.then = failOnBad
			seen := make(chan []string, 2)
			b.run(t, onError(func() error {
				seen <- b.mem.Effects()
				<-time.After(10 * step)
				seen <- b.mem.Effects()
				return nil
			}))

			b.line(slices.Concat(orders("a", "b", "c"), []*message.Message{bad}, orders("a"), orders(numbers(0, 50)...))...)
			wait(time.Minute)

			require.Equal(t, [][]string{{"a", "b", "c"}, {"a", "b", "c"}}, [][]string{<-seen, <-seen})
			require.Equal(t, numbers(0, 50), b.mem.Effects()[3:])
			require.Less(t, len(b.called()), 15, "the later events form batches again")
			require.Zero(t, b.postponed.Load())
		})
	}

	inBubble(t, "LetsOtherKeysPassAnEventThatIsHeld", func(t *testing.T) {
		b, began := setupOrdered(t), time.Now()
		b.then = func(msgs []*message.Message) error {
			if failOnBad(msgs) != nil && time.Since(began) < time.Minute {
				return idempotency.Unavailable(errPaper)
			}
			return nil
		}

		b.line(orders("a", "bad", "b", "c")...)
		b.line(orders("x", "y")...)
		wait(2 * time.Minute)

		require.Equal(t, []string{"a", "x", "y", "bad", "b", "c"}, b.mem.Effects())
		require.Zero(t, b.postponed.Load())
	})

	for name, outer := range map[string]func() []message.HandlerMiddleware{
		"Nack": func() []message.HandlerMiddleware { return nil },
		// The waiting events have all room in the limit, which the retry needs.
		"OuterRetry": func() []message.HandlerMiddleware {
			return []message.HandlerMiddleware{middleware.Retry{MaxRetries: 1, InitialInterval: step, MaxInterval: step}.Middleware, atMost(3)}
		},
	} {
		inBubble(t, "PostponesEventsSilentlyBehindOneThatComesAgain/"+name, func(t *testing.T) {
			b := newOrdered(t)
			b.then = func(msgs []*message.Message) error {
				if failOnBad(msgs) != nil && len(b.attempts("bad")) == 0 {
					return errPaper
				}
				return nil
			}
			b.run(t, outer()...)

			b.line(orders("bad", "a", "b", "c", "d")...)
			wait(time.Minute)

			require.Equal(t, []string{"bad", "a", "b", "c", "d"}, b.mem.Effects())
			require.NotZero(t, b.postponed.Load())
			require.Len(t, b.attempts("a"), 1)
			require.Len(t, b.ownLogs(), 1, "only the bad event is logged")
		})
	}

	inBubble(t, "KeepsTheOrderIfAllEventsGoOnAlone", func(t *testing.T) {
		b := setupOrdered(t)
		b.then = inBatches(func([]*message.Message) error { <-time.After(20 * time.Second); return errPaper })

		b.line(orders(numbers(0, 50)...)...)
		wait(time.Minute)

		require.Equal(t, numbers(0, 50), b.mem.Effects())
	})

	inBubble(t, "FormsAlthoughTheHandlerIsSlow", func(t *testing.T) {
		b := setupOrdered(t)
		b.then = func([]*message.Message) error { <-time.After(5 * time.Second); return nil }

		b.line(orders(numbers(0, 100)...)...)
		wait(time.Minute)

		require.Equal(t, numbers(0, 100), b.mem.Effects())
	})

	for name, end := range map[string]func(ctx context.Context, tx idempotency.Tx) error{
		"Succeeds": func(ctx context.Context, tx idempotency.Tx) error { return tx.Commit(ctx, nil) },
		"Hangs": func(ctx context.Context, tx idempotency.Tx) error {
			<-time.After(9 * time.Second)
			return tx.Commit(ctx, nil)
		},
		"Unanswered": func(ctx context.Context, tx idempotency.Tx) error { return errors.Join(errDown, tx.Commit(ctx, nil)) },
		"Fails":      func(ctx context.Context, tx idempotency.Tx) error { return errors.Join(errDown, tx.Rollback(ctx)) },
	} {
		inBubble(t, "ClaimsDuringTheLastCommitAndWaitsForIt/"+name, func(t *testing.T) {
			b := setupOrdered(t)
			var claims atomic.Int64
			b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
				if claims.Add(1) > 1 {
					return tx
				}
				return hookedTx{Tx: tx, isReadCommitted: true, commit: func(ctx context.Context) error { <-time.After(10 * step); return end(ctx, tx) }}
			}

			b.line(orders(numbers(0, 1100)...)...)
			wait(5 * step)
			require.EqualValues(t, 2, claims.Load())
			require.Len(t, b.called(), 2)
			wait(time.Minute)

			require.Equal(t, numbers(0, 1100), b.mem.Effects())
			require.Contains(t, b.attempts("500")[0], "processed")
		})
	}

	inBubble(t, "InvitesNoEventBetweenThoseOfASplitMessage", func(t *testing.T) {
		b := newOrdered(t)
		b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) (_ []*message.Message, err error) {
				for _, part := range orders(strings.Fields(msg.Metadata.Get(idempotency.EventIDMetadata))...) {
					part.SetContext(msg.Context())
					if _, err = next(part); err != nil {
						break
					}
				}
				return nil, err
			}
		})

		b.line(orders("a b c", "d e")...)
		wait(time.Minute)

		require.Equal(t, []string{"a", "b", "c", "d", "e"}, b.mem.Effects())
	})

	inBubble(t, "ReportsEachHalfDoneEvent", func(t *testing.T) {
		b := setupOrdered(t)
		b.store.wrap = func(tx idempotency.Tx) idempotency.Tx {
			return hookedTx{Tx: tx, rollback: func(ctx context.Context) error { return errors.Join(idempotency.ErrTxEnded, tx.Commit(ctx, nil)) }}
		}
		b.then = inBatches(func([]*message.Message) error { return errPaper })

		b.line(orders("a", "b", "c")...)
		wait(time.Minute)

		require.Equal(t, "failed in 2", b.attempts("c")[0])
	})
}

func TestSmallBatches(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ bursts, perKey, lines int }{"AreLoggedInABacklog": {1, 300, 1}, "AreNormalOtherwise": {150, 2, 0}} {
		inBubble(t, name, func(t *testing.T) {
			b := &ordering{batching: setupBatching(t)}

			for i := range 5 * c.bursts {
				if b.line(orders(numbers(i*c.perKey, (i+1)*c.perKey)...)...); i%5 == 4 {
					wait(time.Minute)
				}
			}

			require.Len(t, b.mem.Effects(), 1500)
			require.Len(t, b.ownLogs(), c.lines)
			require.Len(t, b.logs.With("batches stay small", "AddOrderedBatchHandler"), c.lines)
		})
	}
}

func TestSmallOrderedBatches(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		// The filter acks one of this many events, and the subscriber gets them in bursts of perLine.
		every, perLine int
		want           string
	}{
		"AreLoggedBehindAFilter":    {5, 600, "batches stay small"},
		"OfOneAreLoggedWithTheCure": {2, 600, "one by one"},
		"AreNormalInShortBursts":    {1000, 10, ""},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, arrived := newOrdered(t), new(atomic.Int64)
			b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					if arrived.Add(1)%int64(c.every) == 0 {
						return nil, nil
					}
					// The real subscribers lend their slots.
					msg.SetContext(context.WithValue(msg.Context(), struct{ IdempotencySlot bool }{}, func(bool) {}))
					return next(msg)
				}
			})

			for from := 0; from < 600; from += c.perLine {
				b.line(orders(numbers(from, from+c.perLine)...)...)
				wait(time.Minute)
			}

			if c.want == "" {
				require.Empty(t, b.ownLogs())
			} else {
				require.Len(t, b.logs.With(c.want, "filter events in the handler"), 1)
			}
		})
	}
}

// ordering is a router with an ordered batch handler, and a subscriber that takes invitations as kafkamessage.Parallel does.
type ordering struct {
	*batching
	unfinished, postponed atomic.Int64
	cancelsOnAck          bool
}

func newOrdered(t *testing.T) *ordering {
	t.Helper()
	return &ordering{batching: newBatching(t)}
}

func setupOrdered(t *testing.T) *ordering {
	t.Helper()
	b := newOrdered(t)
	b.run(t)
	return b
}

func (b *ordering) run(t *testing.T, outer ...message.HandlerMiddleware) {
	t.Helper()
	b.AddMiddleware(outer...)
	b.middleware(t, b.store, idempotency.WithRetries(0)).Install(b.Router)
	idempotency.AddOrderedBatchHandler(b.Router, "count", "orders", b.in, b.handle)
	b.start(t)
}

// line delivers messages that have one ordering key, until they are acked.
func (b *ordering) line(msgs ...*message.Message) {
	last := turn{finished: make(chan struct{})}
	close(last.finished)
	for i, msg := range msgs {
		earlier, own := last, turn{invitation: make(chan any, 1), finished: make(chan struct{}), length: len(msgs) - i, postponed: &b.postponed}
		last = own
		b.unfinished.Add(1)
		go func() {
			for isAcked := false; !isAcked; {
				isAcked = b.deliver(msg.Copy(), earlier, own)
			}
			<-earlier.finished
			b.unfinished.Add(-1)
			close(own.finished)
		}()
		synctest.Wait()
	}
}

func (b *ordering) deliver(msg *message.Message, earlier, own turn) (isAcked bool) {
	select {
	case own.token = <-earlier.invitation:
	case <-earlier.finished:
	}
	msg.SetContext(context.WithValue(context.Background(), struct{ IdempotencyLine bool }{}, own))
	if b.cancelsOnAck {
		msg.SetContext(canceledByAck(msg.Context(), msg))
	}
	b.in <- msg
	select {
	case <-msg.Acked():
		return true
	case <-msg.Nacked():
		return false
	}
}

type turn struct {
	token      any
	length     int
	invitation chan any
	finished   chan struct{}
	postponed  *atomic.Int64
}

func (t turn) Token() any  { return t.token }
func (t turn) Length() int { return t.length }
func (t turn) Postpone()   { t.postponed.Add(1) }

func (t turn) Invite(_ *message.Message, token any) {
	select {
	case t.invitation <- token:
	default:
	}
}

// onError replaces each error by the result of fn, as a dead-letter queue does.
func onError(fn func() error) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if _, err := next(msg); err != nil {
				return nil, fn()
			}
			return nil, nil
		}
	}
}

func atMost(n int) message.HandlerMiddleware {
	running := make(chan struct{}, n)
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			running <- struct{}{}
			defer func() { <-running }()
			return next(msg)
		}
	}
}
