package idempotency_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// pipeline is one deployment of a service whose protected handler takes a second, and then
// returns a label to a downstream handler through a GoChannel.
type pipeline struct {
	*router
	local   *gochannel.GoChannel
	orders  heldOpen
	printed *topic
	// publisher and printTime can be changed before run.
	publisher message.Publisher
	printTime time.Duration
}

func newPipeline(t *testing.T) *pipeline {
	t.Helper()
	local := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	return &pipeline{router: newRouter(t), local: local, orders: heldOpen{make(chan *message.Message, 1)}, printed: &topic{}, publisher: local}
}

// run delivers order 1, shuts the service down after the given time, and returns the reply that the broker got.
func (p *pipeline) run(t *testing.T, lifetime time.Duration) string {
	t.Helper()
	p.AddHandler("create-label", "orders", p.orders, "labels", p.publisher, func(*message.Message) ([]*message.Message, error) {
		<-time.After(time.Second)
		return []*message.Message{label("label 1")}, nil
	})
	p.AddConsumerHandler("print", "labels", p.local, func(msg *message.Message) error {
		if err := lookUp(msg.Context(), p.printTime); err != nil {
			return err
		}
		return p.printed.Publish("", msg)
	})

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	time.AfterFunc(lifetime, stop)
	msg := order("1")
	msg.SetContext(ctx)
	p.orders.messages <- msg

	require.NoError(t, p.Run(ctx))
	wait(time.Minute)
	return replies([]*message.Message{msg})
}

// heldOpen is a subscriber that leaves its last message time to finish before it closes its channel.
type heldOpen struct{ messages chan *message.Message }

func (s heldOpen) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	context.AfterFunc(ctx, func() {
		<-time.After(5 * time.Second)
		close(s.messages)
	})
	return s.messages, nil
}

func (heldOpen) Close() error { return nil }

// privateWrapper keeps its publisher in an unexported field, as Watermill's metrics decorator does.
type privateWrapper struct{ inner message.Publisher }

func (w privateWrapper) Publish(topic string, messages ...*message.Message) error {
	return w.inner.Publish(topic, messages...)
}

func (w privateWrapper) Close() error { return w.inner.Close() }

func TestMessagesReturnedToAGoChannel(t *testing.T) {
	t.Parallel()
	const duringTheHandler, afterTheHandler = 500 * time.Millisecond, 1500 * time.Millisecond

	requireNextDeploymentPrints := func(t *testing.T, b *bundle) {
		t.Helper()
		next := newPipeline(t)
		b.Install(next.Router, "create-label")
		require.Equal(t, "ack", next.run(t, time.Minute))
		require.Equal(t, []string{"label 1"}, next.printed.uuids())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}, b.outcomes())
	}

	for name, wrap := range map[string]message.PublisherDecorator{
		"Directly":            func(pub message.Publisher) (message.Publisher, error) { return pub, nil },
		"BehindADecorator":    message.MessageTransformPublisherDecorator(func(*message.Message) {}),
		"BehindAPrivateField": func(pub message.Publisher) (message.Publisher, error) { return privateWrapper{pub}, nil },
	} {
		inBubble(t, "SurviveAShutdown"+name, func(t *testing.T) {
			b, p := setup(t), newPipeline(t)
			b.Install(p.Router, "create-label")
			var err error
			p.publisher, err = wrap(p.local)
			require.NoError(t, err)

			require.Equal(t, "nack", p.run(t, duringTheHandler))

			requireNextDeploymentPrints(t, b)
		})
	}

	inBubble(t, "SurviveAShutdownOfTheDownstreamHandler", func(t *testing.T) {
		b, p := setup(t), newPipeline(t)
		b.Install(p.Router, "create-label")
		p.printTime = time.Second

		require.Equal(t, "nack", p.run(t, afterTheHandler))

		require.Empty(t, p.printed.uuids())
		requireNextDeploymentPrints(t, b)
	})

	inBubble(t, "SurviveAShutdownWithoutInstall", func(t *testing.T) {
		b, p := setup(t, subscriber), newPipeline(t)
		p.AddMiddleware(b.Middleware.Middleware)

		require.Equal(t, "nack", p.run(t, duringTheHandler))

		require.Len(t, b.stored(t), 1)
	})

	inBubble(t, "AreNotKeptForACanceledRequestWithoutInstall", func(t *testing.T) {
		b, r := setup(t, subscriber), newRouter(t)
		r.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: true}, nil)
		msg, cancelRequest := recallable(t, "1")
		r.AddMiddleware(b.Middleware.Middleware)
		r.AddHandler("create-label", "orders", r.channel, "labels", r.channel, func(*message.Message) ([]*message.Message, error) {
			cancelRequest(nil)
			return []*message.Message{label("1")}, nil
		})
		r.start(t)

		r.publish(t, "orders", msg)
		wait(time.Minute)

		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
		require.Empty(t, b.stored(t))
	})

	for stopsAt, reply := range map[time.Duration]string{afterTheHandler: "nack", duringTheHandler: "ack"} {
		// A reader that stopped earlier is gone on purpose, and must not block the topic.
		inBubble(t, "AreKeptOnlyIfAReaderStopsDuringPublish/"+reply, func(t *testing.T) {
			b, p := setup(t), newPipeline(t)
			b.Install(p.Router, "create-label")
			reader := p.AddConsumerHandler("archive", "labels", p.local, func(msg *message.Message) error {
				return lookUp(msg.Context(), time.Hour)
			})
			time.AfterFunc(stopsAt, func() {
				<-p.Running()
				reader.Stop()
			})

			require.Equal(t, reply, p.run(t, time.Minute))
		})
	}

	inBubble(t, "SurviveARecoveryDuringAShutdown", func(t *testing.T) {
		b, p := setup(t, subscriber), newPipeline(t)
		tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: "0", Topic: "orders"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{label("left behind")}))
		wait(time.Hour)
		b.Install(p.Router, "create-label")

		p.run(t, duringTheHandler)

		events, err := b.store.Unpublished(t.Context(), "shipping", 0, 10)
		require.NoError(t, err)
		require.Len(t, events, 2)
	})

	inBubble(t, "WaitUntilAllHandlersHaveSubscribed", func(t *testing.T) {
		// The router starts its handlers in a random order.
		for range 20 {
			b, p := setup(t), newPipeline(t)
			b.Install(p.Router, "create-label")
			p.AddSubscriberDecorators(func(sub message.Subscriber) (message.Subscriber, error) {
				<-time.After(2 * time.Second)
				return sub, nil
			})

			require.Equal(t, "ack", p.run(t, time.Minute))

			require.Equal(t, []string{"label 1"}, p.printed.uuids())
		}
	})

	inBubble(t, "StillReachASubscriberOutsideTheRouter", func(t *testing.T) {
		b, p := setup(t), newPipeline(t)
		b.Install(p.Router, "create-label")
		labels, err := p.local.Subscribe(t.Context(), "labels")
		require.NoError(t, err)
		received := 0
		go func() {
			for msg := range labels {
				received++
				msg.Ack()
			}
		}()

		p.run(t, duringTheHandler)
		synctest.Wait()

		require.Equal(t, 1, received)
	})

	inBubble(t, "AreNotConfusedWithAnotherBrokersTopic", func(t *testing.T) {
		b, p, broker := setup(t), newPipeline(t), &topic{}
		b.Install(p.Router, "create-label")
		p.publisher = broker

		require.Equal(t, "ack", p.run(t, duringTheHandler))

		require.Equal(t, []string{"label 1"}, broker.uuids())
	})

	inBubble(t, "AreLeftAloneIfTheHandlerIsUnprotected", func(t *testing.T) {
		b, p := setup(t), newPipeline(t)
		b.Install(p.Router, "print")

		require.Equal(t, "ack", p.run(t, duringTheHandler))
	})
}
