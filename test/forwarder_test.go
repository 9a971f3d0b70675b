package idempotency_test

import (
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/components/forwarder"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// A Forwarder can have any name. Nothing else shows what it is: the router hides its function, and a user's
// own handler may also read envelopes. So the manual says to leave it out of Install.
func TestNamedForwarder(t *testing.T) {
	t.Parallel()
	inBubble(t, "PassesIfInstallNamesTheOtherHandlers", func(t *testing.T) {
		// Envelopes have no metadata, so this key would refuse them.
		b, r, out := setup(t, idempotency.WithKey(idempotency.MetadataKey(idempotency.EventIDMetadata))), newRouter(t), &topic{}
		_, err := forwarder.NewForwarder(r.channel, out, nil, forwarder.Config{Router: r.Router, ForwarderTopic: "outbox", HandlerName: "orders_forwarder"})
		require.NoError(t, err)
		r.addConsumer("create-label", "orders", createLabel)
		b.Install(r.Router, "create-label")
		r.start(t)

		pub := forwarder.NewPublisher(r.channel, forwarder.PublisherConfig{ForwarderTopic: "outbox"})
		require.NoError(t, pub.Publish("labels", label("1"), label("1")))
		synctest.Wait()
		r.publish(t, "orders", order("1"), order("1"))

		require.Equal(t, []string{"1", "1"}, out.uuids())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}, b.outcomes())
	})
}

// The library knows the Requeuer by the name of its handler, which Watermill does not promise.
func TestRequeuerPassesEachCopy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, r, out := setup(t), newRouter(t), &topic{}
		b.Install(r.Router)
		_, err := requeuer.NewRequeuer(requeuer.Config{
			Router: r.Router, Subscriber: r.channel, SubscribeTopic: "failed", Publisher: out,
			GeneratePublishTopic: func(requeuer.GeneratePublishTopicParams) (string, error) { return "orders", nil },
		}, nil)
		require.NoError(t, err)
		r.start(t)

		r.publish(t, "failed", order("1"), order("1"))

		require.Len(t, out.uuids(), 2)
	})
}

func TestHandlerWithTheNameOfARelay(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"requeuer", "events_forwarder"} {
		run := func(t *testing.T, protect func(b *bundle, r *router)) (runs int) {
			t.Helper()
			b, r := setup(t), newRouter(t)
			protect(b, r)
			r.AddConsumerHandler(name, "orders", r.channel, func(*message.Message) error { runs++; return nil })
			r.start(t)

			r.publish(t, "orders", order("1"), order("1"))
			return runs
		}

		inBubble(t, name+"/IsProtectedIfInstallNamesIt", func(t *testing.T) {
			require.Equal(t, 1, run(t, func(b *bundle, r *router) { b.Install(r.Router); b.Install(r.Router, name) }))
		})
		inBubble(t, name+"/IsLeftOutWithoutInstall", func(t *testing.T) {
			require.Equal(t, 2, run(t, func(b *bundle, r *router) { r.AddMiddleware(b.Middleware.Middleware) }))
		})
	}
}
