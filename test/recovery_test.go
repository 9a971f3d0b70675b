package idempotency_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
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
