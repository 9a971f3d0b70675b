package shoptest

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Requeuer lets Watermill's Requeuer send dead letters back. The middleware on the same router must not take them for duplicates.
func Requeuer(t *testing.T, s *Shop) {
	t.Helper()
	dead := s.Orders + "_dead"
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0), Quiet)
	require.NoError(t, err)
	s.Create(t, dead)
	tries := Counter()
	i := Launch(t, func() *Instance {
		i := s.NewInstanceWith(t, dead, idem)
		i.Consume(t, s, "create-label", s.Orders, func(msg *message.Message) error {
			err := s.Write(msg.Context(), "create-label", msg.UUID)
			if tries(msg.UUID) < 4 {
				return ErrPaper
			}
			return err
		})
		_, err = requeuer.NewRequeuer(requeuer.Config{
			Subscriber: s.Subscriber(t, dead), SubscribeTopic: dead, Publisher: s.ownPublisher(t), Router: i.Router,
			GeneratePublishTopic: func(p requeuer.GeneratePublishTopicParams) (string, error) {
				return p.Message.Metadata.Get(middleware.PoisonedTopicKey), nil
			},
		}, watermill.NopLogger{})
		require.NoError(t, err)
		return i
	})

	s.Order(t, "1", "1") // the second one is dead-lettered as well, and is a duplicate when it comes back

	await.Value(t, 1, func() int { return len(s.Effects(t)) })
	await.Value(t, 0, func() int { return s.Unacked(t, dead) + s.Unacked(t, s.Orders) })
	s.RequireOnce(t, i, []string{"create-label"}, []string{"1"})
}

// NewInstanceWith returns a router whose dead letters go to a topic.
func (s *Shop) NewInstanceWith(t *testing.T, dead string, idem *idempotency.Middleware, handlers ...string) *Instance {
	t.Helper()
	poison, err := middleware.PoisonQueue(s.ownPublisher(t), dead)
	require.NoError(t, err)
	i := s.NewRouter(t)
	idem.Install(i.Router, handlers...)
	i.AddMiddleware(poison)
	return i
}

// ownPublisher returns a publisher that no router closes.
func (s *Shop) ownPublisher(t *testing.T) message.Publisher {
	t.Helper()
	publisher := s.Publisher(t)
	t.Cleanup(func() { require.NoError(t, publisher.Close()) })
	return publisher
}

// StructuredCloudEvent has the event ID "/shop structured".
const StructuredCloudEvent = `{"specversion":"1.0","type":"order.placed","source":"/shop","id":"structured","data":{"id":"another ID"}}`

// RequireForeignEvents consumes orders that a producer without Watermill has sent twice. Each has one effect, or both copies go to
// the dead-letter queue.
func (s *Shop) RequireForeignEvents(t *testing.T, want []string, refused int) {
	t.Helper()
	key := idempotency.FirstKey(idempotency.CloudEventKey, idempotency.MetadataKey(idempotency.EventIDMetadata), idempotency.UUIDKey)
	i := Launch(t, func() *Instance {
		i := s.NewInstance(t, s.Store, idempotency.WithKey(key))
		i.Consume(t, s, "create-label", s.Orders, func(msg *message.Message) error {
			key, _ := idempotency.KeyFromContext(msg.Context())
			return s.Write(msg.Context(), "create-label", key.EventID)
		})
		return i
	})

	await.Value(t, 2*refused, func() int { return len(s.DeadLetters(t)) })
	s.RequireOnce(t, i, []string{"create-label"}, want)
}
