// Package kafka runs services on Kafka and PostgreSQL.
package kafka_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/integration/internal/paritytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) {
	leaktest.Main(m, append(paritytest.Leaks,
		// Sarama counts with go-metrics, whose one ticker never ends.
		goleak.IgnoreTopFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"),
		leaktest.IgnoreRefusedRouters,
	)...)
}

func TestBrokers(t *testing.T) {
	t.Parallel()
	shoptest.Run(t, watermills, parallel)
}

func TestCQRSGroups(t *testing.T) {
	t.Parallel()
	shoptest.KillCQRSGroups(t, shoptest.Setup(t, watermills))
}

func TestRollingDeployments(t *testing.T) {
	t.Parallel()
	shoptest.RollingDeployments(t, watermills, 4)
}

func TestCarelessHandlersSurviveDeployments(t *testing.T) {
	t.Parallel()
	shoptest.CarelessDeployments(t, watermills, parallel)
}

func TestRequeuerOnTheSameRouter(t *testing.T) {
	t.Parallel()
	shoptest.Requeuer(t, shoptest.Setup(t, watermills))
}

func TestParkingTakesKeysAndContextFromTheSubscriber(t *testing.T) {
	t.Parallel()
	for _, a := range []shoptest.Adapter{watermills, parallel} {
		t.Run(a.Name, func(t *testing.T) {
			t.Parallel()
			shoptest.ParkingKeys(t, shoptest.Setup(t, a), "keyed, partition 0", describeRecord)
		})
	}
}

func TestRetriesShareTheCapacityOfParallel(t *testing.T) {
	t.Parallel()
	shoptest.ParkingCapacity(t, shoptest.Setup(t, parallel), 4)
}

func describeRecord(ctx context.Context) string {
	return fmt.Sprint(kafka.MessageKeyFromCtx(ctx)) + fmt.Sprint(kafka.MessagePartitionFromCtx(ctx)) +
		fmt.Sprint(kafka.MessagePartitionOffsetFromCtx(ctx)) + fmt.Sprint(kafka.MessageTimestampFromCtx(ctx))
}
