package metrics_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/metrics"
)

// partialStore answers as a store of shards does while one is down.
type partialStore struct{ emptyStore }

func (partialStore) Stats(context.Context) ([]idempotency.SubscriberStats, error) {
	return []idempotency.SubscriberStats{{SubscriberID: "shipping", Claims: 7}}, errors.New("one shard is down")
}

func TestShardThatIsDownHidesNoOther(t *testing.T) {
	t.Parallel()

	values := scrape(t, metrics.New(partialStore{}, 0))

	require.Equal(t, 7, values["idempotency_claims"])
	require.Zero(t, values["idempotency_store_up"])
}
