package operatortest

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Shop is a consumer that parks all events until it is fixed.
type Shop struct {
	IsFixed atomic.Bool

	// GivesUp makes the handler register an OnFinalFailure callback.
	GivesUp atomic.Bool

	site   *Site
	broker *gochannel.GoChannel
}

// NewShop runs the consumer until the test ends.
func NewShop(t *testing.T, site *Site, options ...idempotency.Option) *Shop {
	t.Helper()
	s := &Shop{site: site, broker: gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)}
	lot, err := parking.New(t.Context(), s.site.Store, parking.WithLogger(watermill.NopLogger{}), parking.WithBackoff(100*time.Millisecond, time.Second),
		parking.WithKey(func(msg *message.Message) string { return msg.Metadata.Get("order") }))
	require.NoError(t, err)
	idem, err := idempotency.New(s.site.Store, append([]idempotency.Option{idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{})}, options...)...)
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, nil)
	require.NoError(t, err)
	idem.Install(router)
	router.AddConsumerHandler("ship", "orders", lot.Subscriber("ship", s.broker), func(msg *message.Message) error {
		if s.IsFixed.Load() {
			return nil
		}
		if s.GivesUp.Load() {
			if err := idempotency.OnFinalFailure(msg.Context(), func(context.Context, error) error { return nil }); err != nil {
				return err
			}
		}
		return idempotency.Permanent(errors.New("no rate for " + msg.Metadata.Get("order")))
	})
	var running sync.WaitGroup
	running.Go(func() { _ = router.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-router.Running()
	return s
}

// Send returns when the event is parked or processed.
func (s *Shop) Send(t *testing.T, id, order, payload string) {
	t.Helper()
	require.NoError(t, s.broker.Publish("orders", newMessage(id, order, payload)))
}

// Queue sends the events of an order in the background, because a paused handler does not take them.
func (s *Shop) Queue(t *testing.T, order string, ids ...string) {
	t.Helper()
	var messages []*message.Message
	for _, id := range ids {
		messages = append(messages, newMessage(id, order, ""))
	}
	sent := make(chan error, 1)
	go func() { sent <- s.broker.Publish("orders", messages...) }()
	t.Cleanup(func() { require.NoError(t, await.Receive(t, sent)) })
}

func newMessage(id, order, payload string) *message.Message {
	msg := message.NewMessage(id, []byte(payload))
	msg.Metadata = message.Metadata{"order": order, "customer": "Kari"}
	return msg
}

// AwaitParked waits until exactly these events are parked.
func (s *Shop) AwaitParked(t *testing.T, ids ...string) {
	t.Helper()
	table, err := parking.TableOf(s.site.Store)
	require.NoError(t, err)
	await.True(t, func() bool {
		events, err := table.List(t.Context(), parking.Query{})
		return err == nil && slices.EqualFunc(events, ids, func(e parking.Event, id string) bool { return e.EventID == id })
	})
}
