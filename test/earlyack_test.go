package idempotency_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func (p *topic) metadata(key string) (values []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, msg := range p.messages {
		values = append(values, msg.Metadata.Get(key))
	}
	return values
}

// ackAndWait acks msg, and gives its subscriber time to cancel the message's context.
func ackAndWait(msg *message.Message) {
	msg.Ack()
	<-time.After(step)
}

func ackFirst(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		ackAndWait(msg)
		return next(msg)
	}
}

func TestEarlyAckKeepsTheDeadLetter(t *testing.T) {
	t.Parallel()
	retry := middleware.Retry{MaxRetries: 3, InitialInterval: time.Second, MaxInterval: time.Second}.Middleware

	// Each chain lists the middleware from the outside in.
	for _, chain := range []string{
		"poison ack install", "poison ack retry install", "poison timeout ack retry install", "poison ack direct", "poison timeout ack direct",
	} {
		for name, fail := range map[string]func() error{
			"Error":       func() error { return errPaper },
			"Permanent":   func() error { return idempotency.Permanent(errPaper) },
			"Unavailable": func() error { return idempotency.Unavailable(errPaper) },
			"Panic":       func() error { panic(errPaper) },
		} {
			inBubble(t, fmt.Sprint(chain, "/", name), func(t *testing.T) {
				b, r := setup(t, subscriber), newRouter(t)
				b.store.claim = func(ctx context.Context, _ idempotency.Claim) error { <-time.After(step); return ctx.Err() }
				dead, poison := poisonQueue(t)
				dead.publish = func(msg *message.Message) error { return msg.Context().Err() }
				available := map[string]message.HandlerMiddleware{
					"poison": func(next message.HandlerFunc) message.HandlerFunc { return poison(middleware.Recoverer(next)) },
					"retry":  retry, "timeout": middleware.Timeout(time.Minute), "ack": ackFirst, "direct": b.Middleware.Middleware,
				}
				for name := range strings.FieldsSeq(chain) {
					if name == "install" {
						b.Install(r.Router)
					} else {
						r.AddMiddleware(available[name])
					}
				}
				var runs atomic.Int32
				r.addConsumer("shipping", "orders", writeThen(func(msg *message.Message) ([]*message.Message, error) {
					runs.Add(1)
					<-time.After(2 * time.Second)
					if msg.Metadata.Get(idempotency.EventIDMetadata) == "bad" {
						return nil, fail()
					}
					return nil, nil
				}))
				r.start(t)

				r.publish(t, "orders", orders("bad", "good")...)
				wait(time.Minute)

				require.Equal(t, []string{"bad"}, dead.metadata(idempotency.EventIDMetadata))
				require.Contains(t, b.store.Effects(), "label for good")
				require.EqualValues(t, 2, runs.Load(), "as without the middleware, the ack stops all retries")
				require.Empty(t, b.logs.With("ack deadline"))
			})
		}
	}
}

func TestEarlyAckLeavesNoRedelivery(t *testing.T) {
	t.Parallel()

	notify := func(ctx context.Context, _ error) error {
		tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](ctx)
		if err != nil {
			return err
		}
		return tx.Write("notice")
	}

	// start runs a handler that registers a callback and fails after a second.
	start := func(t *testing.T, b *bundle) (*router, *topic) {
		t.Helper()
		r := newRouter(t)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison, ackFirst)
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", func(msg *message.Message) ([]*message.Message, error) {
			if err := idempotency.OnFinalFailure(msg.Context(), notify); err != nil {
				return nil, err
			}
			<-time.After(time.Second)
			return nil, idempotency.Permanent(errPaper)
		})
		r.start(t)
		return r, dead
	}

	inBubble(t, "ForAFinalFailure", func(t *testing.T) {
		b := setup(t, subscriber)
		r, dead := start(t, b)

		r.publish(t, "orders", order("1"))
		wait(time.Minute)

		require.Equal(t, []string{"notice"}, b.store.Effects())
		require.Empty(t, dead.uuids())
	})

	inBubble(t, "ForAShutdown", func(t *testing.T) {
		r, dead := start(t, setup(t, subscriber))

		r.publish(t, "orders", order("1"))
		wait(3 * step)
		require.NoError(t, r.Close())
		wait(time.Minute)

		require.Len(t, dead.uuids(), 1)
	})

	inBubble(t, "ForAnOutage", func(t *testing.T) {
		b := setup(t, subscriber)
		b.store.claim = func(context.Context, idempotency.Claim) error { return errDown }
		r, dead := start(t, b)

		r.publish(t, "orders", order("1"))
		wait(time.Minute)

		require.Len(t, dead.uuids(), 1)
	})

	inBubble(t, "ForAPause", func(t *testing.T) {
		p := newPausable(t, idempotency.WithPause())
		dead, poison := poisonQueue(t)
		p.AddMiddleware(poison, ackFirst, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) { <-time.After(time.Minute); return next(msg) }
		})
		p.Install(p.Router)
		p.addConsumer("shipping", "orders", createLabel)
		p.start(t)

		p.publish(t, "orders", order("1"))
		p.must("pause shipping")
		wait(time.Hour)
		require.Empty(t, dead.uuids())
		require.NoError(t, p.Close())

		require.Len(t, dead.uuids(), 1)
	})
}

func TestEarlyAckInABatch(t *testing.T) {
	t.Parallel()
	ackThenFail := func(msgs []*message.Message) error {
		for _, msg := range msgs {
			ackAndWait(msg)
		}
		return failOnBad(msgs)
	}

	inBubble(t, "Unordered", func(t *testing.T) {
		b := newBatching(t)
		b.then = ackThenFail
		dead, poison := poisonQueue(t)
		b.AddMiddleware(poison)
		b.middleware(t, b.store).Install(b.Router)
		b.add("count")
		b.start(t)
		msgs := orders("a", "bad", "c")
		for _, msg := range msgs {
			msg.SetContext(canceledByAck(t.Context(), msg))
		}

		b.together(msgs...)

		require.Contains(t, b.called(), "a bad c")
		require.Equal(t, []string{"bad"}, dead.metadata(idempotency.EventIDMetadata))
		require.ElementsMatch(t, []string{"lone", "a", "c"}, b.mem.Effects())
	})

	inBubble(t, "Ordered", func(t *testing.T) {
		b := newOrdered(t)
		b.then, b.cancelsOnAck = ackThenFail, true
		dead, poison := poisonQueue(t)
		b.run(t, poison)

		b.line(orders("first", "bad", "a", "b", "c")...)
		wait(time.Minute)

		require.Contains(t, b.called(), "bad a b c")
		require.Equal(t, []string{"bad"}, dead.metadata(idempotency.EventIDMetadata))
		require.Equal(t, []string{"first", "a", "b", "c"}, b.mem.Effects())
	})

	inBubble(t, "BehindAnUnfinishedEvent", func(t *testing.T) {
		b := newOrdered(t)
		b.then = func([]*message.Message) error { <-time.After(time.Second); return nil }
		b.cancelsOnAck = true
		b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				if msg.Metadata.Get(idempotency.EventIDMetadata) == "acked" {
					ackAndWait(msg)
				}
				return next(msg)
			}
		})

		b.line(orders("first", "a", "acked")...)
		wait(time.Minute)

		require.Equal(t, []string{"first", "a", "acked"}, b.mem.Effects())
	})
}

func canceledByAck(ctx context.Context, msg *message.Message) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		select {
		case <-msg.Acked():
		case <-msg.Nacked():
		}
	}()
	return ctx
}

// An ack usually shows that all earlier events of the ordering key are settled. That is not so if other middleware acks early.
func TestEarlyAckKeepsTheOrderOfOtherEvents(t *testing.T) {
	t.Parallel()
	inBubble(t, "BehindOneThatIsRedelivered", func(t *testing.T) {
		b := newOrdered(t)
		b.then = func(msgs []*message.Message) error {
			if len(b.attempts("bad")) == 0 {
				return failOnBad(msgs)
			}
			return nil
		}
		b.run(t, func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				switch msg.Metadata.Get(idempotency.EventIDMetadata) {
				case "acked":
					msg.Ack()
				case "bad":
					// The pause gives later events the time to overtake.
					defer func() { <-time.After(10 * time.Second) }()
				}
				return next(msg)
			}
		})

		b.line(orders("first", "bad", "acked", "last")...)
		wait(time.Minute)

		require.Contains(t, b.called(), "bad acked last")
		require.Equal(t, []string{"first", "bad", "last"}, b.mem.Effects())
		require.Len(t, b.attempts("acked"), 1, "it can't go back to the subscriber, so it has to fail")
	})
}
