package kafka_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	watermillsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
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
