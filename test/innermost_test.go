package idempotency_test

import (
	"context"
	"errors"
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

// chained is a router with a handler that writes, and then fails as often as failures says.
type chained struct {
	*bundle
	r        *router
	handler  *message.Handler
	dead     *topic
	failures atomic.Int32
}

// newChained sets the router up in the order of chain's words. "plugin:" adds the middleware from a
// plugin, and "wrap:" wraps the handler's function in it.
func newChained(t *testing.T, chain string, failures int32) *chained {
	t.Helper()
	dead, poison := poisonQueue(t)
	c := &chained{bundle: setup(t, idempotency.WithRetries(0)), r: newRouter(t), dead: dead}
	c.failures.Store(failures)
	available := map[string]message.HandlerMiddleware{
		"poison":  poison,
		"retry":   middleware.Retry{MaxRetries: 3, InitialInterval: step, MaxInterval: step}.Middleware,
		"timeout": middleware.Timeout(time.Minute),
		"direct":  c.Middleware.Middleware,
	}

	var handler message.HandlerFunc = func(msg *message.Message) ([]*message.Message, error) {
		// With a copy, idempotency.Handler can't notice a second run in one transaction.
		_, err := createLabel(msg.CopyWithContext())
		if c.failures.Add(-1) >= 0 {
			return nil, errPaper
		}
		return nil, err
	}
	for word := range strings.FieldsSeq(chain) {
		switch how, name, _ := strings.Cut(word, ":"); how {
		case "install":
			c.Install(c.r.Router)
		case "plugin":
			c.r.AddPlugin(func(r *message.Router) error { r.AddMiddleware(available[name]); return nil })
		case "wrap":
			handler = available[name](handler)
		default:
			c.r.AddMiddleware(available[word])
		}
	}

	c.handler = c.r.AddHandler("shipping", "orders", c.r.channel, "", nil, handler)
	c.r.start(t)
	return c
}

func TestOtherMiddlewareStaysOutside(t *testing.T) {
	t.Parallel()

	for _, chain := range []string{
		"install poison", "install plugin:poison", "plugin:poison install", "install direct poison", "direct poison install",
		"install direct plugin:poison", "poison direct", "poison retry direct",
	} {
		inBubble(t, chain, func(t *testing.T) {
			c := newChained(t, chain, 100)

			c.r.publish(t, "orders", order("1"))
			wait(time.Minute)
			require.Empty(t, c.store.Effects())
			require.Len(t, c.dead.uuids(), 1)

			c.failures.Store(0)
			c.r.publish(t, "orders", c.dead.messages[0].Copy())
			require.Len(t, c.store.Effects(), 1, "the replay isn't a duplicate")
			require.NoError(t, c.Health())
		})
	}

	for _, chain := range []string{"install plugin:timeout plugin:retry", "install direct timeout retry", "direct retry", "timeout direct retry"} {
		inBubble(t, chain, func(t *testing.T) {
			c := newChained(t, chain, 1)

			c.r.publish(t, "orders", order("1"))
			wait(time.Minute)

			require.Len(t, c.store.Effects(), 1)
		})
	}
}

// TestRefactoredWatermill also runs this test with a router that builds its chains too early.
func TestInstallLogsNothing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newChained(t, "install plugin:poison", 0)

		c.r.publish(t, "orders", order("1"))
		wait(time.Minute)

		lines, effects := c.logs.All(), c.store.Effects()
		c.handler.Stop()
		wait(time.Minute)
		require.Empty(t, lines, "effects: %d", len(effects))
		require.Len(t, effects, 1)
	})
}

func TestInnerPoisonQueue(t *testing.T) {
	t.Parallel()

	replayed := func() *message.Message {
		msg := order("1")
		msg.Metadata.Set(middleware.PoisonedHandlerKey, "shipping")
		msg.Metadata.Set(middleware.PoisonedTopicKey, "orders")
		msg.Metadata.Set(middleware.PoisonedSubscriberKey, "gochannel.GoChannel")
		msg.Metadata.Set(middleware.ReasonForPoisonedKey, errPaper.Error())
		return msg
	}

	for _, chain := range []string{"direct poison", "direct timeout poison", "direct poison retry", "install wrap:poison"} {
		for name, msg := range map[string]*message.Message{"New": order("1"), "Replayed": replayed()} {
			inBubble(t, chain+"/"+name, func(t *testing.T) {
				c := newChained(t, chain, 100)

				c.r.publish(t, "orders", msg.Copy())
				wait(10 * time.Minute)

				require.Empty(t, c.store.Effects())
				require.Len(t, c.dead.uuids(), 1, "the hold doesn't rerun the handler")
				require.ErrorIs(t, c.Health(), idempotency.ErrSetup)
				require.Regexp(t, "add PoisonQueue before the idempotency middleware.*out of paper", c.Health().Error())

				c.failures.Store(0)
				wait(10 * time.Minute)
				require.Len(t, c.store.Effects(), 1, "the event is redelivered")
			})
		}

		inBubble(t, chain+"/ReplayThatSucceeds", func(t *testing.T) {
			c := newChained(t, chain, 0)

			c.r.publish(t, "orders", replayed())

			require.Len(t, c.store.Effects(), 1)
		})
	}

	inBubble(t, "WithAnErrorThatHasNoText", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		_, poison := poisonQueue(t)
		r.AddMiddleware(b.Middleware.Middleware, poison)
		var isFixed atomic.Bool
		r.addConsumer("shipping", "orders", createLabelThen(func(context.Context) error {
			if isFixed.Load() {
				return nil
			}
			return errors.New("")
		}))
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(10 * time.Minute)

		require.Empty(t, b.store.Effects())
		require.ErrorIs(t, b.Health(), idempotency.ErrSetup)

		isFixed.Store(true)
		wait(10 * time.Minute)
		require.Len(t, b.store.Effects(), 1)
	})

	inBubble(t, "WithoutTheHandlersContext", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		_, poison := poisonQueue(t)
		b.Install(r.Router)
		var isFixed atomic.Bool
		r.addConsumer("shipping", "orders", poison(writeThen(func(msg *message.Message) ([]*message.Message, error) {
			if isFixed.Load() {
				return nil, nil
			}
			msg.SetContext(context.Background())
			return nil, errPaper
		})))
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(10 * time.Minute)

		require.Empty(t, b.store.Effects())
		require.ErrorIs(t, b.Health(), idempotency.ErrSetup)

		isFixed.Store(true)
		wait(10 * time.Minute)
	})

	inBubble(t, "IsNotAHandlerThatEditsADeadLetter", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.addConsumer("shipping", "dead", writeThen(func(msg *message.Message) ([]*message.Message, error) {
			msg.Metadata.Set(middleware.ReasonForPoisonedKey, "redacted")
			return nil, nil
		}))
		r.start(t)

		r.publish(t, "dead", replayed())

		require.Len(t, b.store.Effects(), 1)
	})
}

func TestHandlerMayDeadLetterItsEvent(t *testing.T) {
	t.Parallel()

	mark := func(msg *message.Message) {
		msg.Metadata.Set(middleware.ReasonForPoisonedKey, "no address")
		msg.Metadata.Set(middleware.PoisonedTopicKey, message.SubscribeTopicFromCtx(msg.Context()))
		msg.Metadata.Set(middleware.PoisonedHandlerKey, message.HandlerNameFromCtx(msg.Context()))
		msg.Metadata.Set(middleware.PoisonedSubscriberKey, message.SubscriberNameFromCtx(msg.Context()))
	}

	for name, protect := range map[string]func(b *bundle, r *router){
		"WithInstall":    func(b *bundle, r *router) { b.Install(r.Router) },
		"WithoutInstall": func(b *bundle, r *router) { r.AddMiddleware(b.Middleware.Middleware, middleware.Timeout(time.Minute)) },
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r, own := setup(t), newRouter(t), &topic{}
			dead, poison := poisonQueue(t)
			r.AddMiddleware(poison)
			protect(b, r)
			r.AddHandler("shipping", "orders", r.channel, "dead", own, writeThen(func(msg *message.Message) ([]*message.Message, error) {
				mark(msg)
				return []*message.Message{msg}, nil
			}))
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(time.Minute)

			require.Len(t, b.store.Effects(), 1)
			require.Len(t, own.uuids(), 1)
			require.Equal(t, "shipping", own.messages[0].Metadata[middleware.PoisonedHandlerKey])
			require.Empty(t, dead.uuids())
			require.Empty(t, b.stored(t))
		})
	}

	inBubble(t, "OrOnePartOfAReplayedOne", func(t *testing.T) {
		b, r, replayed := setup(t), newRouter(t), order("1")
		dead, poison := poisonQueue(t)
		b.Install(r.Router)
		r.addConsumer("shipping", "orders", writeThen(func(msg *message.Message) ([]*message.Message, error) {
			part := message.NewMessageWithContext(msg.Context(), "part", nil)
			return poison(func(*message.Message) ([]*message.Message, error) { return nil, errPaper })(part)
		}))
		r.start(t)

		mark(replayed)
		replayed.Metadata.Set(middleware.PoisonedHandlerKey, "shipping")
		r.publish(t, "orders", replayed)

		require.Len(t, b.store.Effects(), 1)
		require.Equal(t, []string{"part"}, dead.uuids())
	})
}

func TestHiddenRetryInsideMiddleware(t *testing.T) {
	t.Parallel()

	inBubble(t, "IsRefusedForEveryEvent", func(t *testing.T) {
		b := setup(t, subscriber, idempotency.WithMaxHold(time.Minute))
		retry := middleware.Retry{MaxRetries: 3, InitialInterval: step, MaxInterval: step}.Middleware
		runs := 0
		handle := b.Middleware.Middleware(middleware.Timeout(time.Minute)(retry(func(msg *message.Message) ([]*message.Message, error) {
			_, err := createLabel(msg.CopyWithContext())
			if runs++; runs%2 == 1 {
				return nil, errPaper
			}
			return nil, err
		})))

		for _, msg := range orders("1", "2") {
			_, err := handle(msg)

			require.NoError(t, err)
			<-msg.Nacked()
		}

		require.Empty(t, b.store.Effects())
		require.Equal(t, 4, runs, "the hold doesn't rerun the handler")
		require.ErrorContains(t, b.observed()[0].Err, "add Retry before the idempotency middleware")
	})
}

func TestHandlersAck(t *testing.T) {
	t.Parallel()

	// deliver sends a message to a handler that writes, acks and then calls then.
	deliver := func(t *testing.T, b *bundle, then func(msg *message.Message) error, outer ...message.HandlerMiddleware) *message.Message {
		t.Helper()
		r, in, msg := newRouter(t), make(eagerSubscriber), order("1")
		r.AddMiddleware(outer...)
		b.Install(r.Router)
		r.AddHandler("shipping", "orders", in, "", nil, writeThen(func(msg *message.Message) ([]*message.Message, error) {
			require.True(t, msg.Ack())
			return nil, then(msg)
		}))
		r.start(t)

		in <- msg
		wait(time.Minute)
		return msg
	}

	inBubble(t, "WaitsForTheCommit", func(t *testing.T) {
		b, mayCommit := setup(t), make(chan struct{})
		b.store.commit = func(context.Context) error { <-mayCommit; return nil }

		msg := deliver(t, b, func(*message.Message) error { return nil })
		require.Equal(t, "none", replies([]*message.Message{msg}))

		close(mayCommit)
		<-msg.Acked()
		require.Len(t, b.store.Effects(), 1)
		require.Empty(t, b.logs.With("acked"))
	})

	inBubble(t, "IsDroppedIfTheEventFails", func(t *testing.T) {
		b, runs := setup(t), 0

		msg := deliver(t, b, func(*message.Message) error { runs++; return errPaper })

		<-msg.Nacked()
		require.Equal(t, 4, runs)
	})

	inBubble(t, "KeepsTheDeadLetter", func(t *testing.T) {
		dead, poison := poisonQueue(t)

		msg := deliver(t, setup(t), func(*message.Message) error { return errPaper }, poison)

		<-msg.Acked()
		require.Len(t, dead.uuids(), 1)
	})
}

func TestOriginalMessageCarriesTheTransaction(t *testing.T) {
	t.Parallel()
	b, original := setup(t, subscriber), order("1")

	_, err := b.Middleware.Middleware(func(*message.Message) ([]*message.Message, error) { return createLabel(original) })(original)

	require.NoError(t, err)
	require.Len(t, b.store.Effects(), 1)
}

func TestHandlerSeesTheReplyToItsMessage(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		err       error
		hasPoison bool
		want      string
	}{
		"Processed":    {want: "ack"},
		"Failed":       {err: errPaper, want: "nack"},
		"DeadLettered": {err: errPaper, hasPoison: true, want: "ack"},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r, in := setup(t, idempotency.WithRetries(0)), newRouter(t), make(eagerSubscriber)
			if _, poison := poisonQueue(t); test.hasPoison {
				r.AddMiddleware(poison)
			}
			b.Install(r.Router)
			got := make(chan *message.Message, 1)
			r.AddConsumerHandler("shipping", "orders", in, func(msg *message.Message) error { got <- msg; return test.err })
			r.start(t)

			in <- order("1")
			wait(time.Minute)

			require.Equal(t, test.want, replies([]*message.Message{<-got}))
		})
	}
}

// lazySubscriber subscribes in the background, as a decorator that waits for the broker does.
type lazySubscriber struct {
	message.Subscriber

	// turn lets one handler subscribe at a time.
	turn chan struct{}
}

func (s lazySubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		<-s.turn
		messages, err := s.Subscriber.Subscribe(ctx, topic)
		s.turn <- struct{}{}

		// An error leaves the handler without messages, which fails the test.
		if err == nil {
			for msg := range messages {
				out <- msg
			}
		}
	}()
	return out, nil
}

func TestInstallCoversHandlersThatSubscribeLate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, r, names := setup(t), newRouter(t), []string{"a", "b", "c", "d"}
		turn := make(chan struct{}, 1)
		b.Install(r.Router)
		r.AddPlugin(func(r *message.Router) error {
			r.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) { return lazySubscriber{sub, turn}, nil })
			return nil
		})
		for _, name := range names {
			r.addConsumer(name, "orders", createLabel)
		}
		r.start(t)
		turn <- struct{}{}
		wait(time.Minute)

		r.publish(t, "orders", order("1"))

		require.Len(t, b.store.Effects(), len(names))
	})
}
