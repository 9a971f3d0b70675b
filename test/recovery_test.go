package idempotency_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// publisherFunc is a publisher decorator's result.
type publisherFunc struct {
	message.Publisher
	publish func(topic string, messages ...*message.Message) error
}

func (p publisherFunc) Publish(topic string, messages ...*message.Message) error {
	return p.publish(topic, messages...)
}

// closedOverSubscriber hides a subscriber from the search of the router's fields.
type closedOverSubscriber struct {
	inner func() message.Subscriber
}

func (s closedOverSubscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	return s.inner().Subscribe(ctx, topic)
}

func (s closedOverSubscriber) Close() error { return s.inner().Close() }

func TestRecoveryUsesThePublisherDecorators(t *testing.T) {
	t.Parallel()
	key := idempotency.Key{SubscriberID: "create-label", EventID: "old"}

	// leaveBehind stores a message as an instance does that dies before publishing it.
	leaveBehind := func(t *testing.T) *bundle {
		t.Helper()
		b := setup(t)
		tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{Key: key, Topic: "orders"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{label("old")}))
		wait(20 * time.Minute)
		return b
	}
	run := func(t *testing.T, r *router, labels *topic) {
		t.Helper()
		r.AddHandler("create-label", "orders", r.channel, "labels", labels, returning(label("new")))
		r.AddHandler("another", "payments", r.channel, "labels", &topic{}, returning())
		r.start(t)
		r.publish(t, "orders", order("new"))
		wait(2 * time.Minute)
	}
	stored := func(t *testing.T, b *bundle) []*message.Message {
		t.Helper()
		record, err := b.store.Lookup(t.Context(), key)
		require.NoError(t, err)
		return record.Produced
	}

	seal := message.MessageTransformPublisherDecorator(func(msg *message.Message) {
		msg.Payload = []byte(message.HandlerNameFromCtx(msg.Context()) + " sealed " + string(msg.Payload))
	})
	for name, install := range map[string]func(b *bundle, r *message.Router){
		"AddedBeforeInstall": func(b *bundle, r *message.Router) {
			r.AddPublisherDecorators(seal)
			b.Install(r)
		},
		"AddedAfterInstall": func(b *bundle, r *message.Router) {
			b.Install(r)
			r.AddPublisherDecorators(seal)
		},
		"AddedByALaterPlugin": func(b *bundle, r *message.Router) {
			b.Install(r)
			r.AddPlugin(func(*message.Router) error { r.AddPublisherDecorators(seal); return nil })
		},
		"OfAHandlerThatAPluginHides": func(b *bundle, r *message.Router) {
			r.AddPublisherDecorators(seal)
			b.Install(r)
			r.AddPlugin(func(*message.Router) error {
				r.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) {
					return closedOverSubscriber{func() message.Subscriber { return sub }}, nil
				})
				return nil
			})
		},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r, labels := leaveBehind(t), newRouter(t), &topic{}
			install(b, r.Router)

			run(t, r, labels)

			require.ElementsMatch(t, []string{"old", "new"}, labels.uuids())
			for _, msg := range labels.messages {
				require.Equal(t, "create-label sealed label", string(msg.Payload))
			}
			require.Empty(t, stored(t, b))
		})
	}

	inBubble(t, "WithoutAnotherEventsContext", func(t *testing.T) {
		type tenantKey struct{}
		b, r, labels := leaveBehind(t), newRouter(t), &topic{}
		r.AddSubscriberDecorators(message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
			msg.SetContext(context.WithValue(msg.Context(), tenantKey{}, "acme"))
		}))
		b.Install(r.Router)

		run(t, r, labels)

		require.Len(t, labels.messages, 2)
		for _, msg := range labels.messages {
			require.Nil(t, msg.Context().Value(tenantKey{}))
		}
	})

	for name, refuse := range map[string]func() error{
		"Error": func() error { return errPaper },
		"Panic": func() error { panic(errPaper) },
	} {
		inBubble(t, "AndKeepsMessagesIfOneSwallowsThe"+name, func(t *testing.T) {
			b, r := leaveBehind(t), newRouter(t)
			r.AddPublisherDecorators(func(pub message.Publisher) (message.Publisher, error) {
				return publisherFunc{pub, func(topic string, messages ...*message.Message) error {
					defer func() { _ = recover() }()
					_ = pub.Publish(topic, messages...)
					return nil
				}}, nil
			})
			b.Install(r.Router)

			run(t, r, &topic{publish: func(msg *message.Message) error {
				if msg.UUID == "old" {
					return refuse()
				}
				return nil
			}})

			require.Len(t, stored(t, b), 1)
		})
	}
}

// onReturn returns middleware that passes the handler's messages through change.
func onReturn(change func(event *message.Message, returned []*message.Message) []*message.Message) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			returned, err := next(msg)
			return change(msg, returned), err
		}
	}
}

// onEach returns middleware that changes each of the handler's messages in place.
func onEach(change func(event, returned *message.Message)) message.HandlerMiddleware {
	return onReturn(func(event *message.Message, returned []*message.Message) []*message.Message {
		for _, msg := range returned {
			change(event, msg)
		}
		return returned
	})
}

// onArrival returns middleware that fails an event if check does.
func onArrival(check func(event *message.Message) error) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			if err := check(msg); err != nil {
				return nil, err
			}
			return next(msg)
		}
	}
}

// restarted is a service whose previous instance stopped while the label of event "old" was stored.
type restarted struct {
	*bundle
	r            *router
	labels, dead *topic
}

func restart(t *testing.T, others ...message.HandlerMiddleware) *restarted {
	t.Helper()
	s := &restarted{bundle: setup(t, idempotency.WithRetries(0)), labels: &topic{}}
	dead, poison := poisonQueue(t)
	s.dead = dead

	add := func(r *router, labels *topic, handlerOnly ...message.HandlerMiddleware) {
		r.AddMiddleware(middleware.Timeout(time.Minute), poison, middleware.Retry{}.Middleware, middleware.Recoverer, middleware.CorrelationID)
		s.Install(r.Router)
		r.AddHandler("shipping", "orders", r.channel, "labels", labels, func(msg *message.Message) ([]*message.Message, error) {
			switch msg.Metadata.Get(idempotency.EventIDMetadata) {
			case "quiet":
				return nil, nil
			case "bad":
				return nil, errPaper
			}
			return createLabelFor(msg)
		}).AddMiddleware(handlerOnly...)
		r.start(t)
	}

	first, old := newRouter(t), order("old")
	add(first, &topic{publish: func(*message.Message) error { return errDown }})
	middleware.SetCorrelationID("checkout 7", old)
	first.publish(t, "orders", old)
	require.NoError(t, first.Close())
	wait(20 * time.Minute)

	s.r = newRouter(t)
	s.r.AddHandler("another", "payments", s.r.channel, "labels", &topic{}, returning()).
		AddMiddleware(onEach(func(_, msg *message.Message) { msg.Payload = nil }))
	add(s.r, s.labels, others...)
	return s
}

// oldLabel returns the label of event "old" as the broker got it, or nil if it's still stored.
func (s *restarted) oldLabel(t *testing.T) *message.Message {
	t.Helper()
	wait(3 * time.Minute)
	record, err := s.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "shipping", EventID: "old"})
	require.NoError(t, err)

	i := slices.Index(s.labels.uuids(), "label old")
	require.Equal(t, i < 0, len(record.Produced) > 0, "the label is either stored or published")
	if i < 0 {
		return nil
	}
	return s.labels.messages[i]
}

func TestRecoveryDoesNotBypassMiddleware(t *testing.T) {
	t.Parallel()
	seal := func(_, msg *message.Message) { copy(msg.Payload, "#####") }

	for name, changing := range map[string]message.HandlerMiddleware{
		"Encrypts": onEach(seal),
		"Signs":    onEach(func(_, msg *message.Message) { msg.Metadata.Set("signature", "valid") }),
		"EncryptsSomeMessages": onEach(func(event, msg *message.Message) {
			if msg.UUID == "label old" {
				seal(event, msg)
			}
		}),
		"NeedsTheEvent": onEach(func(event, msg *message.Message) { copy(msg.Payload, event.Payload) }),
		"Adds": onReturn(func(_ *message.Message, returned []*message.Message) []*message.Message {
			return append(returned, label("receipt"))
		}),
	} {
		for _, first := range []string{"new", "quiet", "bad"} {
			inBubble(t, name+"/"+first, func(t *testing.T) {
				s := restart(t, changing)

				s.r.publish(t, "orders", order(first))
				wait(15 * time.Minute)

				require.Nil(t, s.oldLabel(t))
				require.Len(t, s.logs.With("left behind were not published"), 1)

				s.r.publish(t, "orders", order("old"))
				want, err := changing(func(*message.Message) ([]*message.Message, error) {
					return []*message.Message{label("label old")}, nil
				})(order("old"))
				require.NoError(t, err)
				got := s.oldLabel(t)
				require.Equal(t, want[0].Payload, got.Payload)
				require.Equal(t, want[0].Metadata["signature"], got.Metadata["signature"])
			})
		}
	}

	inBubble(t, "ThatPublishesTheMessagesItself", func(t *testing.T) {
		ofTenant := &topic{}
		s := restart(t, onReturn(func(_ *message.Message, returned []*message.Message) []*message.Message {
			require.NoError(t, ofTenant.Publish("", returned...))
			return nil
		}))

		s.r.publish(t, "orders", order("new"))

		require.Nil(t, s.oldLabel(t))
		require.Equal(t, []string{"label new"}, ofTenant.uuids())
		require.Len(t, s.logs.With("resend or replay the event"), 1)
	})

	inBubble(t, "AndAsksItOnlyOnce", func(t *testing.T) {
		var calls atomic.Int32
		s := restart(t, onEach(func(event, msg *message.Message) { calls.Add(1); seal(event, msg) }))

		s.r.publish(t, "orders", order("quiet"))

		require.Nil(t, s.oldLabel(t))
		require.EqualValues(t, 1, calls.Load())
	})
}

func TestRecoveryWorksWithOrdinaryMiddleware(t *testing.T) {
	t.Parallel()

	// Watermill's own middleware needs no dry run, so even a failed event starts the recovery.
	inBubble(t, "OfWatermill", func(t *testing.T) {
		s := restart(t, (&middleware.DelayOnError{}).Middleware, middleware.NewIgnoreErrors(nil).Middleware)

		s.r.publish(t, "orders", order("bad"))

		require.Equal(t, message.Metadata{"correlation_id": "checkout 7"}, s.oldLabel(t).Metadata)
	})

	for name, ordinary := range map[string]message.HandlerMiddleware{
		"Traces": onEach(func(event, msg *message.Message) {
			msg.Metadata.Set("traceparent", event.UUID)
			msg.SetContext(event.Context())
		}),
		"DecodesEvents": onArrival(func(event *message.Message) error {
			if !bytes.HasPrefix(event.Payload, []byte("{")) {
				return errors.New("not encoded")
			}
			event.Payload = []byte("decoded")
			return nil
		}),
	} {
		for _, first := range []string{"new", "quiet"} {
			inBubble(t, name+"/"+first, func(t *testing.T) {
				s := restart(t, ordinary)

				s.r.publish(t, "orders", order(first))

				got := s.oldLabel(t)
				require.Equal(t, "label", string(got.Payload))
				require.Equal(t, message.Metadata{"correlation_id": "checkout 7"}, got.Metadata)
				require.Empty(t, s.dead.uuids())
			})
		}
	}

	inBubble(t, "NeverRepeatsAFailedEvent", func(t *testing.T) {
		var bad atomic.Int32
		s := restart(t, onArrival(func(event *message.Message) error {
			if event.UUID == order("bad").UUID {
				bad.Add(1)
			}
			return nil
		}))
		s.r.publish(t, "orders", order("bad"))
		require.Nil(t, s.oldLabel(t))
		attempts := bad.Load()

		s.r.publish(t, "orders", order("new"))

		require.NotNil(t, s.oldLabel(t))
		require.Equal(t, attempts, bad.Load())
	})

	inBubble(t, "TriesAnotherEventIfOneIsRejected", func(t *testing.T) {
		var uses atomic.Int32
		ownDead, poison := poisonQueue(t)
		ownPoison := func(next message.HandlerFunc) message.HandlerFunc { return poison(next) }
		s := restart(t, ownPoison, onArrival(func(event *message.Message) error {
			if event.UUID == order("new").UUID && uses.Add(1) > 1 {
				return errors.New("the token has been used")
			}
			return nil
		}))

		s.r.publish(t, "orders", order("new"))
		require.Nil(t, s.oldLabel(t))
		s.r.publish(t, "orders", order("quiet"))

		require.NotNil(t, s.oldLabel(t))
		require.Empty(t, ownDead.uuids())
	})
}
