package idempotency_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// router is a message.Router on a GoChannel, which redelivers at once after a nack.
type router struct {
	*message.Router
	channel *gochannel.GoChannel
	done    chan error
}

func newRouter(t *testing.T) *router {
	t.Helper()
	r, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	return &router{r, gochannel.NewGoChannel(gochannel.Config{Persistent: true}, nil), make(chan error, 1)}
}

// start runs the router until the test ends.
func (r *router) start(t *testing.T) {
	t.Helper()
	go func() { r.done <- r.Run(context.Background()) }()
	select {
	case <-r.Running():
	case err := <-r.done:
		require.NoError(t, err)
	}
	t.Cleanup(func() {
		require.NoError(t, r.Close())
		require.NoError(t, <-r.done)
		require.NoError(t, r.channel.Close())
	})
}

// publish delivers messages one after the other.
func (r *router) publish(t *testing.T, topic string, messages ...*message.Message) {
	t.Helper()
	for _, msg := range messages {
		require.NoError(t, r.channel.Publish(topic, msg))
		synctest.Wait()
	}
}

func (r *router) addConsumer(name, topic string, handler message.HandlerFunc) {
	r.AddConsumerHandler(name, topic, r.channel, func(msg *message.Message) error {
		_, err := handler(msg)
		return err
	})
}

// topic is a publisher that keeps what is published.
type topic struct {
	mu       sync.Mutex
	messages []*message.Message
	publish  func(msg *message.Message) error // before a message is kept
	closed   bool
}

func (p *topic) Publish(_ string, messages ...*message.Message) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return errors.New("publisher closed")
	}
	for _, msg := range messages {
		if p.publish != nil {
			if err := p.publish(msg); err != nil {
				return err
			}
		}
		p.messages = append(p.messages, msg)
	}
	return nil
}

func (p *topic) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	return nil
}

func (p *topic) uuids() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	var uuids []string
	for _, msg := range p.messages {
		uuids = append(uuids, msg.UUID)
	}
	return uuids
}

// poisonQueue takes every error.
func poisonQueue(t *testing.T) (*topic, message.HandlerMiddleware) {
	t.Helper()
	dead := &topic{}
	poison, err := middleware.PoisonQueue(dead, "dead")
	require.NoError(t, err)
	return dead, poison
}

// slowStart is a logger that blocks the first handler after it has read the router's middleware, as a full pipe would.
type slowStart struct {
	watermill.NopLogger
	hasBlocked atomic.Bool
}

func (l *slowStart) Info(text string, _ watermill.LogFields) {
	if text == "Starting handler" && !l.hasBlocked.Swap(true) {
		<-time.After(time.Minute)
	}
}

func TestInstall(t *testing.T) {
	t.Parallel()

	inBubble(t, "MakesEveryHandlerASubscriber", func(t *testing.T) {
		for prefix, options := range map[string][]idempotency.Option{"": nil, "shipping.": {idempotency.WithSubscriberPrefix("shipping.")}} {
			b, r := setup(t, options...), newRouter(t)
			b.Install(r.Router)
			r.addConsumer("create-label", "orders", createLabel)
			r.addConsumer("notify", "orders", createLabel)
			r.start(t)

			r.publish(t, "orders", order("1"), order("1"))

			require.Len(t, b.store.Effects(), 2)
			require.Len(t, b.observed(), 4)
			for _, result := range b.observed() {
				require.Equal(t, prefix+result.Handler, result.Key.SubscriberID)
				require.Equal(t, "orders", result.Topic)
			}
		}
	})

	inBubble(t, "CoversOnlyTheNamedHandlers", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router, "create-label")
		calls := 0
		r.addConsumer("create-label", "orders", createLabel)
		r.addConsumer("count", "orders", func(*message.Message) ([]*message.Message, error) { calls++; return nil, nil })
		r.start(t)

		r.publish(t, "orders", order("1"), order("1"))

		require.Len(t, b.store.Effects(), 1)
		require.Equal(t, 2, calls)
	})

	inBubble(t, "EndsRunIfAHandlerIsMissing", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router, "create-lable")
		r.addConsumer("create-label", "orders", createLabel)

		err := r.Run(t.Context())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, `idempotency: Install: wrong setup: the router has no handler named "create-lable" (its handlers are ["create-label"])`)
	})

	inBubble(t, "EndsRunIfTwoHandlersShareASubscriberID", func(t *testing.T) {
		b, r := setup(t, subscriber), newRouter(t)
		other, err := idempotency.New(b.store, subscriber) // as a function that makes a middleware for each handler does
		require.NoError(t, err)
		b.Install(r.Router, "create-label")
		other.Install(r.Router, "notify")
		r.addConsumer("create-label", "orders", createLabel)
		r.addConsumer("notify", "payments", createLabel)

		err = r.Run(t.Context())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, `handlers "create-label" and "notify" share subscriber ID "shipping" and would skip each other's events; use WithSubscriberPrefix to give each handler its own ID, and WithSubscriberIDs to keep an ID that already has claims`)
	})

	// The retention of one would delete the claims of the other.
	inBubble(t, "EndsRunIfAHandlerHasTwoMiddlewares", func(t *testing.T) {
		all, payments, r := setup(t), setup(t), newRouter(t)
		all.Install(r.Router)
		payments.Install(r.Router, "capture-payment")
		r.addConsumer("create-label", "orders", createLabel)
		r.addConsumer("capture-payment", "payments", createLabel)

		err := r.Run(t.Context())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, `two idempotency middlewares are installed on handler "capture-payment", so one middleware's options would be ignored; exclude the handler from one of them with WithHandlers, or list each one's handlers in its Install call`)
		require.NotContains(t, err.Error(), "create-label")
	})

	inBubble(t, "LetsASubscriberHaveARetryTopic", func(t *testing.T) {
		b, r := setup(t, subscriber), newRouter(t)
		b.Install(r.Router, "create-label", "create-label-retry")
		r.addConsumer("create-label", "orders", createLabel)
		r.addConsumer("create-label-retry", "orders-retry", createLabel)
		r.start(t)

		r.publish(t, "orders", order("1"))
		r.publish(t, "orders-retry", order("1"))

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
	})

	inBubble(t, "CoversHandlersThatAreAddedLater", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.start(t)

		r.addConsumer("create-label", "orders", createLabel)
		require.NoError(t, r.RunHandlers(t.Context()))
		r.publish(t, "orders", order("1"), order("1"))

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
	})

	// Many handlers start at once, and one right after another, so that the race detector sees each order.
	inBubble(t, "RunsInsideTheMiddlewareOfLateHandlers", func(t *testing.T) {
		b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
		dead, poison := poisonQueue(t)
		b.Install(r.Router)
		failsHalfway := writeThen(func(*message.Message) ([]*message.Message, error) { return nil, errPaper })
		const handlers = 30
		for i := range handlers {
			r.AddHandler(fmt.Sprint("transfer-", i), "orders", r.channel, "", nil, failsHalfway).AddMiddleware(poison)
			if i == 5 {
				r.start(t)
			} else if i > 10 {
				require.NoError(t, r.RunHandlers(t.Context()))
			}
		}

		r.publish(t, "orders", order("1"))

		require.Len(t, dead.uuids(), handlers)
		require.Empty(t, b.store.Effects())
		require.Len(t, b.observed(), handlers)
		require.Empty(t, b.logs.With("installed twice"))
	})

	inBubble(t, "CoversAHandlerThatIsSlowToStart", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		r.Router = message.NewDefaultRouter(&slowStart{})
		b.Install(r.Router)
		r.addConsumer("first", "orders", createLabel)
		r.start(t)
		r.addConsumer("second", "orders", createLabel)
		require.NoError(t, r.RunHandlers(t.Context()))
		wait(time.Hour)

		r.publish(t, "orders", order("1"), order("1"))

		require.Len(t, b.store.Effects(), 2)
	})

	inBubble(t, "PanicsAfterRun", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		r.addConsumer("create-label", "orders", createLabel)
		r.start(t)

		defer func() {
			err, _ := recover().(error)
			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, "call Install before router.Run")
		}()
		b.Install(r.Router)
	})

	// A router that fails to start leaves a goroutine behind until its handlers have run, so this one has none at first.
	inBubble(t, "RefusesToComeFromAPlugin", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		r.AddPlugin(func(router *message.Router) error { b.Install(router); return nil })
		go func() { r.done <- r.Run(t.Context()) }()
		<-r.Running()
		synctest.Wait()
		require.NoError(t, r.Close())
		require.NoError(t, <-r.done)
		r.addConsumer("create-label", "orders", createLabel)

		err := r.RunHandlers(t.Context())

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, "not from a router plugin")
	})

	inBubble(t, "PassesMessagesOfTheForwarder", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		out := &topic{}
		_, err := forwarder.NewForwarder(r.channel, out, nil, forwarder.Config{ForwarderTopic: "outbox", Router: r.Router})
		require.NoError(t, err)
		r.start(t)

		pub := forwarder.NewPublisher(r.channel, forwarder.PublisherConfig{ForwarderTopic: "outbox"})
		require.NoError(t, pub.Publish("labels", label("1"), label("1")))
		synctest.Wait()

		require.Equal(t, []string{"1", "1"}, out.uuids())
		require.Empty(t, b.observed())
	})

	inBubble(t, "PassesMessagesOfTheRequeuerAsOftenAsTheyCome", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		calls := 0
		r.addConsumer("requeuer", "dead", func(*message.Message) ([]*message.Message, error) { calls++; return nil, nil })
		r.start(t)

		r.publish(t, "dead", order("1"), order("1"))

		require.Equal(t, 2, calls)
	})

	// A middleware for each tenant, and a function that chooses one.
	inBubble(t, "IsNotNeededToChooseAStoreForEachMessage", func(t *testing.T) {
		tenants := map[string]*bundle{"a": setup(t), "b": setup(t)}
		r := newRouter(t)
		r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			handlers := make(map[string]message.HandlerFunc)
			for tenant, b := range tenants {
				handlers[tenant] = b.Middleware.Middleware(next)
			}
			return func(msg *message.Message) ([]*message.Message, error) { return handlers[msg.Metadata["tenant"]](msg) }
		})
		r.addConsumer("create-label", "orders", createLabel)
		r.start(t)

		for _, tenant := range []string{"a", "b", "a"} {
			msg := order("1")
			msg.Metadata.Set("tenant", tenant)
			r.publish(t, "orders", msg)
		}

		require.Equal(t, []string{"label for 1"}, tenants["a"].store.Effects())
		require.Equal(t, []string{"label for 1"}, tenants["b"].store.Effects())
	})

	// Such as by middleware for traces that begins with context.Background().
	for name, replace := range map[string]func(msg *message.Message) *message.Message{
		"Context": func(msg *message.Message) *message.Message { msg.SetContext(context.Background()); return msg },
		"Copy":    (*message.Message).Copy,
	} {
		inBubble(t, "HoldsAMessageThatLostItsContext/"+name, func(t *testing.T) {
			b, r, msg := setup(t), newRouter(t), order("1")
			b.Install(r.Router, "create-label")
			r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) { return next(replace(msg)) }
			})
			calls := 0
			r.AddConsumerHandler("create-label", "orders", broker{msg}, func(*message.Message) error { calls++; return nil })
			r.start(t)

			wait(16 * time.Minute)

			require.Zero(t, calls)
			require.False(t, msg.Ack(), "it is nacked")
			require.Contains(t, b.logs.All()[0], "messages wait for a correct setup: wrong setup: outer middleware replaced the message's context")
		})
	}

	// Such as the AckDeadline of watermill-sql.
	atDeadline := func(t *testing.T, b *bundle, deadline time.Duration, handler message.HandlerFunc) (r *router, msg *message.Message, dead *topic, recall context.CancelFunc) {
		t.Helper()
		r = newRouter(t)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		ctx, cancel := context.WithTimeout(t.Context(), deadline)
		t.Cleanup(cancel)
		msg = order("1")
		msg.SetContext(ctx)
		r.AddHandler("create-label", "orders", broker{msg}, "", nil, handler)
		r.start(t)
		return r, msg, dead, cancel
	}

	inBubble(t, "LetsAHandlerFinishAfterTheDeadlineOfTheBroker", func(t *testing.T) {
		b := setup(t)

		_, msg, dead, _ := atDeadline(t, b, 30*time.Second, writeThen(func(msg *message.Message) ([]*message.Message, error) {
			select {
			case <-time.After(50 * time.Second):
			case <-msg.Context().Done():
			}
			return nil, msg.Context().Err()
		}))
		<-msg.Acked()

		require.Equal(t, []string{"label for 1"}, b.store.Effects())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
		require.Empty(t, dead.uuids())
		require.Len(t, b.logs.All(), 1)
		require.Contains(t, b.logs.All()[0], "AckDeadline in watermill-sql")
	})

	inBubble(t, "EndsAHandlerThatNeverEnds", func(t *testing.T) {
		b := setup(t)

		_, msg, dead, _ := atDeadline(t, b, 30*time.Second, func(msg *message.Message) ([]*message.Message, error) {
			<-msg.Context().Done()
			return nil, msg.Context().Err()
		})
		<-msg.Nacked()

		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Returned}, b.outcomes())
		require.Contains(t, b.logs.All()[1], "messages wait for their handler")
		require.Empty(t, dead.uuids())
	})

	t.Run("EndsAHandlerAfterTheDeadlineWhenTheRouterCloses", func(t *testing.T) {
		t.Parallel()
		b, isRunning := setup(t), make(chan struct{})
		r, msg, dead, recall := atDeadline(t, b, time.Hour, func(msg *message.Message) ([]*message.Message, error) {
			close(isRunning)
			<-msg.Context().Done()
			return nil, msg.Context().Err()
		})
		<-isRunning
		recall()

		require.NoError(t, r.Close())
		<-msg.Nacked()

		require.Equal(t, []idempotency.Outcome{idempotency.Returned}, b.outcomes())
		require.Empty(t, dead.uuids())
	})

	inBubble(t, "NamesTheHandlersThatItDoesNotCover", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		other, err := idempotency.New(b.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()))
		require.NoError(t, err)
		b.Install(r.Router, "create-label")
		other.Install(r.Router, "create-invoice")
		for _, name := range []string{"create-label", "create-invoice", "send-mail", "requeuer"} {
			r.addConsumer(name, "orders", createLabel)
		}

		r.start(t)

		require.Equal(t, []string{"info: these handlers are left out of deduplication and may process an event twice: send-mail"}, b.logs.All())
	})
}

// broker is a subscriber that delivers each message once.
type broker []*message.Message

func (b broker) Close() error { return nil }
func (b broker) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message)
	go func() {
		defer close(messages)
		for _, msg := range b {
			if _, hasDeadline := msg.Context().Deadline(); !hasDeadline {
				msg.SetContext(ctx)
			}
			messages <- msg
		}
		<-ctx.Done()
	}()
	return messages, nil
}

// stacks are orders in which programs add their middleware. PoisonQueue takes every error.
func stacks(poison message.HandlerMiddleware) map[string][]message.HandlerMiddleware {
	timeout, recoverer := middleware.Timeout(time.Minute), middleware.Recoverer
	retry := middleware.Retry{MaxRetries: 2, InitialInterval: time.Millisecond}.Middleware
	copying := func(next message.HandlerFunc) message.HandlerFunc { // such as one that decrypts
		return func(msg *message.Message) ([]*message.Message, error) { return next(msg.CopyWithContext()) }
	}
	return map[string][]message.HandlerMiddleware{
		"Poison":                      {poison},
		"PoisonRetryTimeoutRecoverer": {poison, retry, timeout, recoverer},
		"RecovererTimeoutRetryPoison": {recoverer, timeout, retry, poison},
		"RetryPoisonCopyTimeout":      {retry, poison, copying, timeout},
		"TimeoutCopyPoisonRetry":      {timeout, copying, poison, retry},
	}
}

// addLabels adds a handler inside of one of the stacks.
func (r *router) addLabels(t *testing.T, orders message.Subscriber, stack string, isOnHandler bool, handler message.HandlerFunc) (labels, dead *topic) {
	t.Helper()
	dead, poison := poisonQueue(t)
	labels = &topic{}
	h := r.AddHandler("create-label", "orders", orders, "labels", labels, handler)
	if isOnHandler {
		h.AddMiddleware(stacks(poison)[stack]...)
	} else {
		r.AddMiddleware(stacks(poison)[stack]...)
	}
	return labels, dead
}

func TestOuterMiddleware(t *testing.T) {
	t.Parallel()
	for stack := range stacks(nil) {
		for _, isOnHandler := range []bool{false, true} {
			name := fmt.Sprintf("%s/OnHandler=%v", stack, isOnHandler)

			inBubble(t, "GetsOnlyErrorsOfHandlersAndMessages/"+name, func(t *testing.T) {
				b, r := setup(t), newRouter(t)
				b.Install(r.Router)
				calls := make(map[string]int)
				labels, dead := r.addLabels(t, r.channel, stack, isOnHandler, writeThen(func(msg *message.Message) ([]*message.Message, error) {
					calls[msg.UUID]++
					switch msg.UUID {
					case "uuid of flaky":
						if calls[msg.UUID] < 3 {
							panic("boom")
						}
					case "uuid of broken":
						var v any
						return nil, json.NewDecoder(bytes.NewReader(msg.Payload[:3])).Decode(&v) // io.ErrUnexpectedEOF, as of a lost connection
					}
					return []*message.Message{label("label of " + msg.UUID)}, nil
				}))
				r.start(t)

				for range 2 {
					for _, id := range []string{"good", "flaky", "broken"} {
						r.publish(t, "orders", order(id))
						wait(time.Minute)
					}
				}
				conflict := order("good")
				conflict.Payload = []byte("other content")
				r.publish(t, "orders", conflict)
				wait(time.Minute)

				require.Equal(t, []string{"label for good", "label for flaky"}, b.store.Effects())
				require.Equal(t, []string{"label of uuid of good", "label of uuid of flaky"}, labels.uuids())
				require.Equal(t, []string{"uuid of broken", "uuid of broken", "uuid of good"}, dead.uuids())
				require.Equal(t, 3, calls["uuid of flaky"])
			})

			inBubble(t, "DoesNotEndTheHoldOfAMessage/"+name, func(t *testing.T) {
				b, r := setup(t), newRouter(t)
				b.Install(r.Router)
				labels, dead := r.addLabels(t, r.channel, stack, isOnHandler, returning(label("1")))
				recovery := time.Now().Add(3 * time.Minute)
				b.store.claim = func(context.Context, idempotency.Claim) error {
					if time.Now().Before(recovery) {
						return errDown
					}
					return nil
				}
				r.start(t)

				r.publish(t, "orders", order("1"))
				wait(4 * time.Minute)

				require.Equal(t, []string{"1"}, labels.uuids())
				require.Empty(t, dead.uuids())
				for i, result := range b.observed() {
					require.Equal(t, i+1, result.Attempt, "one delivery")
				}
			})

			// In real time, because synctest's clock stands still while a goroutine waits for a lock of the router.
			t.Run("LosesNothingWhenTheRouterCloses/"+name, func(t *testing.T) {
				t.Parallel()
				for _, fault := range []error{errDown, errPaper, idempotency.ErrSetup} {
					b, r := setup(t, idempotency.WithRetries(100)), newRouter(t)
					b.Install(r.Router)
					orders, entered := broker{order("1"), order("2"), order("3")}, make(chan struct{}, 1000)
					_, dead := r.addLabels(t, orders, stack, isOnHandler, func(*message.Message) ([]*message.Message, error) {
						entered <- struct{}{}
						return nil, fault
					})
					r.start(t)
					<-entered

					require.NoError(t, r.Close())

					for _, msg := range orders {
						select {
						case <-msg.Nacked():
						case <-msg.Acked():
							t.Errorf("%v: event %s is lost", fault, msg.UUID)
						}
					}
					require.Empty(t, dead.uuids())
				}
			})
		}
	}

	inBubble(t, "TimeoutEndsAnAttempt", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.AddMiddleware(middleware.Retry{MaxRetries: 1}.Middleware, middleware.Timeout(time.Minute))
		var times []time.Duration
		r.addConsumer("create-label", "orders", func(msg *message.Message) ([]*message.Message, error) {
			if len(times) == 8 {
				return nil, nil
			}
			began := time.Now()
			<-msg.Context().Done()
			times = append(times, time.Since(began))
			return nil, msg.Context().Err()
		})
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(10 * time.Minute)

		require.Equal(t, slices.Repeat([]time.Duration{time.Minute}, 8), times, "the second call of Retry gets a context that has ended")
	})

	inBubble(t, "TimeoutLeavesTheWholeTimeAfterAThrottle", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.AddMiddleware(middleware.Timeout(time.Minute), func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				<-time.After(59 * time.Second)
				return next(msg)
			}
		})
		var left time.Duration
		r.addConsumer("create-label", "orders", func(msg *message.Message) ([]*message.Message, error) {
			deadline, _ := msg.Context().Deadline()
			left = time.Until(deadline)
			return nil, nil
		})
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(time.Minute)

		require.Equal(t, time.Minute, left)
	})
}
