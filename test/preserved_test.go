package idempotency_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// A GoChannel with PreserveContext gives the next handler the context of the one that published.
func TestPreservedContext(t *testing.T) {
	t.Parallel()
	type valueKey struct{}

	type receiver struct {
		// protect sets up the next handler's router.
		protect func(b *bundle, r *message.Router)

		// isProtected says whether the next handler has a transaction of its own.
		isProtected bool

		// followsAcks is set if the first broker's ack cancels the next handler, as in Watermill alone.
		followsAcks bool
	}
	receivers := map[string]receiver{
		"Installed":         {protect: func(b *bundle, r *message.Router) { b.Install(r) }, isProtected: true},
		"AsMiddleware":      {protect: func(b *bundle, r *message.Router) { r.AddMiddleware(b.Middleware.Middleware) }, isProtected: true},
		"LeftOut":           {protect: func(b *bundle, r *message.Router) { b.Install(r, "other") }},
		"WithoutMiddleware": {protect: func(*bundle, *message.Router) {}, followsAcks: true},
	}

	for name, next := range receivers {
		for _, way := range []string{"Returned", "Published", "PublishedBehindABroker"} {
			if way == "PublishedBehindABroker" && next.followsAcks {
				continue
			}

			inBubble(t, name+"/"+way, func(t *testing.T) {
				first, second := newRouter(t), newRouter(t)
				second.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: true}, nil)
				first.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: way != "PublishedBehindABroker"}, nil)

				setup(t).Install(first.Router)
				first.AddHandler("order", "orders", first.channel, "placed", second.channel, func(msg *message.Message) ([]*message.Message, error) {
					// A driver does this, which makes the context create its Done channel.
					ctx, cancel := context.WithCancel(msg.Context())
					defer cancel()

					placed := message.NewMessageWithContext(context.WithValue(msg.Context(), valueKey{}, "kept"), "placed", nil)
					if way == "Returned" {
						return []*message.Message{placed}, ctx.Err()
					}
					return nil, second.channel.Publish("placed", placed)
				})

				var runs int
				second.AddMiddleware(func(h message.HandlerFunc) message.HandlerFunc {
					return func(msg *message.Message) ([]*message.Message, error) {
						<-time.After(time.Second) // The first handler finishes meanwhile.
						return h(msg)
					}
				})
				next.protect(setup(t), second.Router)
				second.addConsumer("other", "others", createLabel)
				var ctxErr, txErr error
				var value any
				second.AddConsumerHandler("mail", "placed", second.channel, func(msg *message.Message) error {
					runs++
					select {
					case <-msg.Context().Done():
						ctxErr = context.Canceled
					default:
						ctxErr = msg.Context().Err()
					}
					value = msg.Context().Value(valueKey{})
					_, txErr = idempotency.TxFromContext[*idempotencytest.MemTx](msg.Context())
					return nil
				})
				second.start(t)
				first.start(t)

				first.publish(t, "orders", order("1"))
				wait(time.Minute)

				require.Equal(t, 1, runs)
				require.NoError(t, ctxErr)
				require.Equal(t, "kept", value)
				if next.isProtected {
					require.NoError(t, txErr)
				} else {
					require.ErrorIs(t, txErr, idempotency.ErrNoTx)
				}
			})
		}
	}

	inBubble(t, "OfARequestThatHasEnded", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		r.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: true}, nil)
		b.Install(r.Router)
		r.addConsumer("create-label", "orders", createLabel)
		r.start(t)
		msg, cancelRequest := recallable(t, "1")
		cancelRequest(nil)

		r.publish(t, "orders", msg)

		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
	})
}
