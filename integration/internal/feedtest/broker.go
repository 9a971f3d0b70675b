package feedtest

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// broker stands in for a server with the topic "orders", and runs services against it.
type broker struct {
	*testing.T
	store idempotency.Store

	// feeds has the names of the consumer groups or queues that exist.
	feeds sync.Map

	isQueue     bool
	oldestEvent time.Time

	// onMissing is called after the broker has found that a feed doesn't exist.
	onMissing func()
}

// release is one version of a service.
type release struct {
	prefix      string
	handlers    []string
	options     []idempotency.Option
	startAfresh []string

	// hasOwnSubscriber is set if the service doesn't use NewPubSub.
	hasOwnSubscriber bool
}

// shipping returns a release of the service that most scenarios use.
func shipping(handlers ...string) release {
	return release{prefix: "shipping.", handlers: handlers}
}

// run starts a release, has each handler process one event, and stops it.
func (b *broker) run(r release) error {
	b.Helper()
	channel := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	var sub message.Subscriber = &subscriber{Subscriber: channel, broker: b, startAfresh: r.startAfresh}
	if r.hasOwnSubscriber {
		sub = channel
	}

	router := b.newRouter(append(r.options, idempotency.WithSubscriberPrefix(r.prefix))...)
	for _, name := range r.handlers {
		router.AddConsumerHandler(name, "orders", sub, ignore)
	}
	stop, err := b.start(router)
	if err != nil {
		return err
	}
	defer stop()

	return channel.Publish("orders", message.NewMessage(watermill.NewUUID(), nil))
}

func (b *broker) requireStarts(r release) {
	b.Helper()
	require.NoError(b, b.run(r))
}

func (b *broker) requireRefused(r release, fix string) {
	b.Helper()
	err := b.run(r)
	require.ErrorIs(b, err, idempotency.ErrSetup)
	require.ErrorContains(b, err, fix)
	require.ErrorContains(b, err, "Config.StartAfresh")
}

func (b *broker) newRouter(options ...idempotency.Option) *message.Router {
	b.Helper()
	idem, err := idempotency.New(b.store, append(options, idempotency.WithLogger(watermill.NopLogger{}))...)
	require.NoError(b, err)

	router := message.NewDefaultRouter(nil)
	idem.Install(router)
	return router
}

// start returns once the router is running or has failed to start.
func (b *broker) start(router *message.Router) (stop func(), err error) {
	ended := make(chan error, 1)
	go func() { ended <- router.Run(b.Context()) }()

	select {
	case err := <-ended:
		return nil, errors.Join(err, errors.New("the router didn't start"))
	case <-router.Running():
		return func() {
			require.NoError(b, router.Close())
			require.NoError(b, await.Receive(b, ended))
		}, nil
	}
}

func ignore(*message.Message) error { return nil }

// subscriber uses the contract as the subscribers from the NewPubSub functions do.
type subscriber struct {
	message.Subscriber

	broker      *broker
	startAfresh []string
	concurrency int
	binding     contract.Binding

	// limits has each subscriber ID's limit.
	limits map[string]*contract.Limit
}

func (s *subscriber) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	h, err := s.binding.Handler(ctx, "elsewhere")
	if err != nil {
		return nil, err
	}

	feed := contract.Feed{Kind: "queue", NameFor: func(id string) string { return id }, Exists: s.broker.exists, StartAfresh: s.startAfresh}
	if !s.broker.isQueue {
		feed.Kind = "consumer group"
		feed.HasEventsBefore = func(t time.Time) (bool, error) { return s.broker.oldestEvent.Before(t), nil }
	}
	if err := h.Admit(feed); err != nil {
		return nil, err
	}
	s.broker.feeds.Store(h.SubscriberID, true)

	if s.limits == nil {
		s.limits = make(map[string]*contract.Limit)
	}
	s.limits[h.SubscriberID] = h.Limit(s, s.concurrency)
	return s.Subscriber.Subscribe(ctx, topic)
}

func (b *broker) exists(name string) (bool, error) {
	_, ok := b.feeds.Load(name)
	if onMissing := b.onMissing; !ok && onMissing != nil {
		b.onMissing = nil
		onMissing()
	}
	return ok, nil
}

func (b *broker) newSubscriber(concurrency int) *subscriber {
	return &subscriber{Subscriber: gochannel.NewGoChannel(gochannel.Config{}, nil), broker: b, concurrency: concurrency}
}
