package idempotency_test

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

// These tests put careless middleware and publishers between a handler and its broker.

var errUpload = errors.New("cannot upload the payload")

// afterHandler returns middleware that works on the messages that a handler has returned.
func afterHandler(do func(msg *message.Message, produced []*message.Message) ([]*message.Message, error)) message.HandlerMiddleware {
	return func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			produced, err := next(msg)
			if len(produced) == 0 {
				return nil, err
			}
			return do(msg, produced)
		}
	}
}

// failsTimes returns middleware that fails n times after the commit.
func failsTimes(n int) message.HandlerMiddleware {
	return afterHandler(func(_ *message.Message, produced []*message.Message) ([]*message.Message, error) {
		if n--; n >= 0 {
			return nil, errUpload
		}
		return produced, nil
	})
}

func passesACopy(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) { return next(msg.CopyWithContext()) }
}

func TestDeadLetterKeepsReturnedMessages(t *testing.T) {
	t.Parallel()
	for name, wire := range map[string]func(b *bundle, r *router, poison, fails message.HandlerMiddleware){
		"Install": func(b *bundle, r *router, poison, fails message.HandlerMiddleware) {
			b.Install(r.Router)
			r.AddMiddleware(poison, fails)
		},
		"CopyOutsideTheQueue": func(b *bundle, r *router, poison, fails message.HandlerMiddleware) {
			b.Install(r.Router)
			r.AddMiddleware(passesACopy, poison, fails)
		},
		"CopyInsideTheQueue": func(b *bundle, r *router, poison, fails message.HandlerMiddleware) {
			b.Install(r.Router)
			r.AddMiddleware(poison, passesACopy, fails)
		},
		"ReplacedContext": func(b *bundle, r *router, poison, fails message.HandlerMiddleware) {
			b.Install(r.Router)
			r.AddMiddleware(poison, fails, afterHandler(func(msg *message.Message, produced []*message.Message) ([]*message.Message, error) {
				msg.SetContext(context.Background())
				return produced, nil
			}))
		},
		"WithoutInstall": func(b *bundle, r *router, poison, fails message.HandlerMiddleware) {
			r.AddMiddleware(poison, fails, b.Middleware.Middleware)
		},
	} {
		inBubble(t, name, func(t *testing.T) {
			b, r, labels := setup(t), newRouter(t), &topic{}
			dead, poison := poisonQueue(t)
			wire(b, r, poison, failsTimes(2))
			r.AddHandler("shipping", "orders", r.channel, "labels", labels, createLabelFor)
			r.start(t)

			r.publish(t, "orders", order("1"))
			// The first replay comes before any deletion, and the second one after that.
			r.publish(t, "orders", dead.messages[0])
			wait(time.Minute)
			require.Len(t, b.stored(t), 1)
			r.publish(t, "orders", dead.messages[1])
			wait(time.Minute)

			require.Equal(t, []string{"label 1"}, labels.uuids())
			require.Empty(t, b.stored(t))
			require.Empty(t, b.logs.With("error: "))
		})
	}
}

func TestReturnedMessages(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, labels *topic, handler message.HandlerFunc, outer ...message.HandlerMiddleware) (*bundle, *router) {
		t.Helper()
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		r.AddMiddleware(outer...)
		r.AddHandler("shipping", "orders", r.channel, "labels", labels, handler)
		r.start(t)
		r.publish(t, "orders", order("1"))
		return b, r
	}

	inBubble(t, "OfADeadLetterAreRecoveredWithTheirDelay", func(t *testing.T) {
		labels, due, want := &topic{}, delay.For(time.Hour), label("1")
		delay.Message(want, due)
		_, poison := poisonQueue(t)

		b, _ := start(t, labels, func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessageWithContext(delay.WithContext(msg.Context(), due), "1", want.Payload)}, nil
		}, poison, failsTimes(1))
		wait(20 * time.Minute)

		require.Len(t, labels.uuids(), 1)
		require.True(t, want.Equals(labels.messages[0]))
		require.Empty(t, b.stored(t))
	})

	inBubble(t, "StayStoredAfterAnAckThatOvertakesThePublisher", func(t *testing.T) {
		labels := &topic{publish: func(*message.Message) error {
			<-time.After(time.Second)
			return errDown
		}}

		b, _ := start(t, labels, createLabelFor, afterHandler(func(msg *message.Message, produced []*message.Message) ([]*message.Message, error) {
			msg.Ack()
			return produced, nil
		}))
		wait(time.Hour)

		require.Len(t, b.stored(t), 1)
	})

	inBubble(t, "ThatMiddlewareDropsAreLoggedOnceAndNeverPublished", func(t *testing.T) {
		labels := &topic{}

		b, r := start(t, labels, createLabelFor, afterHandler(func(*message.Message, []*message.Message) ([]*message.Message, error) { return nil, nil }))
		r.publish(t, "orders", order("2"))
		wait(time.Hour)

		require.Empty(t, labels.uuids())
		require.Empty(t, b.stored(t))
		require.Len(t, b.logs.With("error: other middleware has dropped or replaced returned messages"), 1)
	})

	inBubble(t, "WithAnotherContextAreNotLoggedAsDropped", func(t *testing.T) {
		labels := &topic{}

		b, _ := start(t, labels, createLabelFor, afterHandler(func(msg *message.Message, produced []*message.Message) ([]*message.Message, error) {
			<-time.After(time.Second)
			produced[0].SetContext(msg.Context())
			return produced, nil
		}))
		wait(time.Hour)

		require.Len(t, labels.uuids(), 1)
		require.Empty(t, b.stored(t))
		require.Empty(t, b.logs.All())
	})

	inBubble(t, "AreTheSameInEachTry", func(t *testing.T) {
		var tries []*message.Message
		labels := &topic{publish: func(msg *message.Message) error {
			tries = append(tries, &message.Message{UUID: msg.UUID, Payload: slices.Clone(msg.Payload), Metadata: maps.Clone(msg.Metadata)})
			msg.UUID, msg.Payload[0], msg.Metadata["cipher"] = "sealed", 0, "aes"
			if len(tries) < 3 {
				return errDown
			}
			return nil
		}}

		start(t, labels, createLabelFor)
		wait(time.Minute)

		require.Len(t, tries, 3)
		for _, msg := range tries {
			require.True(t, label("label 1").Equals(msg), msg)
		}
	})
}
