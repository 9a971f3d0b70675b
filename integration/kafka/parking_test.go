package kafka_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestParkingHoldsAnEventWhoseRecordItCannotRead(t *testing.T) {
	t.Parallel()

	var recordKey keyRecorder
	kafka.MessageKeyFromCtx(&recordKey)

	// Each case stands for a version of watermill-kafka that stores the record key in another way.
	for name, test := range map[string]struct {
		contextKey any
		eventID    string
	}{
		"OtherValue": {recordKey.key, "1"},
		"OtherKey":   {&kafka.DefaultMarshaler{}, "1"},
		"NoEventID":  {recordKey.key, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, log := shoptest.Setup(t, watermills), &logtest.Log{}
			table, err := parking.TableOf(s.Store)
			require.NoError(t, err)
			subscriber, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
				msg.UUID, msg.Metadata = test.eventID, message.Metadata{}
				msg.SetContext(context.WithValue(msg.Context(), test.contextKey, "order-1"))
			})(s.Subscriber(t, s.Orders))
			require.NoError(t, err)
			idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(log.Logger()))
			require.NoError(t, err)
			i := s.NewRouter(t)
			idem.Install(i.Router)
			i.AddConsumerHandler("ship", s.Orders, parking.Wrap(subscriber), func(msg *message.Message) error {
				return s.Write(msg.Context(), "ship", "1")
			})
			i.Start(t)

			s.Publish(t, s.Orders, shoptest.NewOrder("1"))

			log.Await(t, "level=ERROR", "this version of watermill-kafka")
			events, err := table.List(t.Context(), parking.Query{})
			require.NoError(t, err)
			require.Empty(t, events)
			require.Empty(t, s.Effects(t))
		})
	}
}

func TestParkingKeepsTheOrderWithoutRecordKeys(t *testing.T) {
	t.Parallel()
	s := shoptest.Setup(t, watermills)
	table, err := parking.TableOf(s.Store)
	require.NoError(t, err)

	// Like watermill-kafka v2.2.2, this subscriber passes on only the record's position.
	var recordKey keyRecorder
	kafka.MessageKeyFromCtx(&recordKey)
	subscriber, err := message.MessageTransformSubscriberDecorator(func(msg *message.Message) {
		msg.SetContext(context.WithValue(msg.Context(), recordKey.key, nil))
	})(s.Subscriber(t, s.Orders))
	require.NoError(t, err)

	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0),
		idempotency.WithLogger((&logtest.Log{}).Logger()))
	require.NoError(t, err)
	i := s.NewRouter(t)
	idem.Install(i.Router)
	var isFixed atomic.Bool
	hasOffset := make(chan bool, 2)
	wrapped := parking.Wrap(subscriber, parking.WithBackoff(20*time.Millisecond, 50*time.Millisecond), parking.WithRetries(10_000))
	i.AddConsumerHandler("ship", s.Orders, wrapped, func(msg *message.Message) error {
		if !isFixed.Load() {
			return errors.New("out of paper")
		}
		_, ok := kafka.MessagePartitionOffsetFromCtx(msg.Context())
		hasOffset <- ok
		return nil
	})
	i.Start(t)

	s.Publish(t, s.Orders, shoptest.NewOrder("1"), shoptest.NewOrder("2"))

	await.Value(t, "(no key)(no key)", func() (keys string) {
		events, err := table.List(t.Context(), parking.Query{})
		require.NoError(t, err)
		for _, event := range events {
			keys += event.Key
		}
		return keys
	})

	isFixed.Store(true)
	require.True(t, await.Receive(t, hasOffset))
	require.True(t, await.Receive(t, hasOffset))
}

// keyRecorder remembers the key that was looked up in it.
type keyRecorder struct {
	context.Context

	key any
}

func (r *keyRecorder) Value(key any) any {
	r.key = key
	return nil
}

func TestOnlyAKnownSubscriberCanRuleOutKafka(t *testing.T) {
	t.Parallel()

	require.True(t, compat.MayBeKafka(&kafka.Subscriber{}))
	require.True(t, compat.MayBeKafka(struct{ message.Subscriber }{}))
	require.False(t, compat.MayBeKafka(&watermillsql.Subscriber{}))
}
