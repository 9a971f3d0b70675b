package integration_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestParkingTakesKeysAndContextFromTheSubscriber(t *testing.T) {
	t.Parallel()
	for broker, want := range map[string]string{
		kafkaName: "keyed, partition 0", kafkaParallel: "keyed, partition 0", rabbitMQQuorum: "keyed, keyless", rabbitMQ: "(no key), (no key)",
	} {
		t.Run(broker, func(t *testing.T) {
			t.Parallel()
			s := setup(t, broker)
			require.NoError(t, parking.Migrate(t.Context(), s.store))
			lot, err := parking.New(t.Context(), s.store, parking.WithBackoff(200*time.Millisecond, time.Second))
			require.NoError(t, err)
			table, err := parking.TableOf(s.store)
			require.NoError(t, err)
			var isFixed atomic.Bool
			var records sync.Map
			i := s.newInstance(t, s.store, idempotency.WithRetries(0))
			i.AddConsumerHandler("ship", s.Orders, lot.Subscriber("ship", s.subscriber(t, s.Orders)), func(msg *message.Message) error {
				record := describeRecord(msg.Context())
				if first, _ := records.LoadOrStore(orderOf(msg), record); first != record {
					t.Errorf("the record was %s, and is %s in a retry", first, record)
				}
				if !isFixed.Load() {
					return errors.New("broken")
				}
				return s.write(msg.Context(), "ship", orderOf(msg))
			})
			i.run(t)

			// The UUID is the key of the record on Kafka.
			keyed, keyless := newOrder("keyed"), newOrder("keyless")
			keyed.UUID, keyless.UUID = "keyed", ""
			keyless.Metadata.Set(idempotency.EventIDMetadata, "keyless")
			s.publish(t, s.Orders, keyed, keyless)

			await(t, want, func() string {
				events, err := table.List(t.Context(), parking.Query{})
				require.NoError(t, err)
				keys := make([]string, len(events))
				for n, e := range events {
					keys[n] = e.Key
				}
				slices.Sort(keys)
				return strings.Join(keys, ", ")
			})
			isFixed.Store(true)
			await(t, map[string]int{"ship keyed": 1, "ship keyless": 1}, func() map[string]int { return s.effects(t) })
		})
	}
}

func describeRecord(ctx context.Context) string {
	return fmt.Sprint(kafka.MessageKeyFromCtx(ctx)) + fmt.Sprint(kafka.MessagePartitionFromCtx(ctx)) +
		fmt.Sprint(kafka.MessagePartitionOffsetFromCtx(ctx)) + fmt.Sprint(kafka.MessageTimestampFromCtx(ctx))
}
