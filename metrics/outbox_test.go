package metrics_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/metrics"
)

type outboxStore struct {
	idempotency.Store
	err error
}

func (s outboxStore) ListOutboxes(context.Context) ([]idempotency.OutboxStats, error) {
	return []idempotency.OutboxStats{{Name: "empty"}, {Name: "full", Messages: 7, Oldest: time.Unix(1000, 0)}}, s.err
}

type outboxWrapper struct {
	emptyStore
	inner outboxStore
}

func (w outboxWrapper) Unwrap() idempotency.Store { return w.inner }

func TestOutboxes(t *testing.T) {
	t.Parallel()
	for up, err := range []error{errors.New("a third outbox is locked"), nil} {
		m := metrics.New(outboxWrapper{inner: outboxStore{err: err}}, 0)

		values := scrape(t, m)

		require.Equal(t, up, values["idempotency_store_up"])
		require.Equal(t, 7, values["idempotency_outbox_messages"])
		require.Equal(t, 1000, values["idempotency_oldest_outbox_timestamp_seconds"])
		require.Equal(t, 2, testutil.CollectAndCount(m, "idempotency_outbox_messages"))
	}
}
