package metrics_test

import (
	"errors"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/metrics"
)

var errCarrier = errors.New("503 from the carrier")

// scrape returns the sum of each metric, and the number of attempts under the name of each outcome.
func scrape(t *testing.T, m *metrics.Metrics) map[string]int {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(m)
	families, err := registry.Gather()
	require.NoError(t, err)
	values := make(map[string]int)
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			values[family.GetName()] += int(metric.GetGauge().GetValue() + metric.GetCounter().GetValue())
			if family.GetName() == "idempotency_attempts_total" {
				values[metric.GetLabel()[0].GetValue()] += int(metric.GetCounter().GetValue())
			}
		}
	}
	return values
}

func TestHeldAndParkedEvents(t *testing.T) {
	t.Parallel()
	m := metrics.New(emptyStore{}, 0)
	after := func(r idempotency.Result) map[string]int {
		r.Key = processed.Key
		m.Observe(t.Context(), r)
		return scrape(t, m)
	}
	const held = "idempotency_unavailable_events"

	require.Zero(t, after(idempotency.Result{Outcome: idempotency.Retried, Err: errCarrier})[held])
	require.Equal(t, 1, after(idempotency.Result{Outcome: idempotency.Retried, Err: idempotency.Unavailable(errCarrier)})[held])
	after(idempotency.Result{Outcome: idempotency.Returned, Err: errCarrier, IsParked: true})
	values := after(idempotency.Result{Outcome: idempotency.Failed, Err: errCarrier, IsParked: true})

	require.Equal(t, 2, values["parked"])
	require.Zero(t, values[held]+values["failed"]+values["returned"])
	require.Equal(t, 1, values["idempotency_store_up"])
}

func TestFailuresHeal(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		outcome                   idempotency.Outcome
		err                       error
		failed, processed, healed int
	}{
		"AllAreProcessed": {idempotency.Failed, errCarrier, 3, 3, 1},
		"OneIsLeft":       {idempotency.Failed, errCarrier, 3, 2, 0},
		"OneOfManyIsLeft": {idempotency.Failed, errCarrier, 1001, 1000, 0},
		"HalfCommitted":   {idempotency.Failed, idempotency.ErrTxEnded, 1, 1, 0},
		"Unpublishable":   {idempotency.Refused, idempotency.ErrUnpublishable, 1, 1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				store := idempotencytest.NewMemStore()
				m := metrics.New(store, 0)

				for i := range c.failed {
					key := idempotency.Key{SubscriberID: "shipping", EventID: strconv.Itoa(i)}
					m.Observe(t.Context(), idempotency.Result{Outcome: c.outcome, Key: key, Err: c.err})
					if i < c.processed {
						tx, _, err := store.Claim(t.Context(), idempotency.Claim{Key: key})
						require.NoError(t, err)
						require.NoError(t, tx.Commit(t.Context(), nil))
					}
				}

				require.Equal(t, c.healed, scrape(t, m)["idempotency_failures_healed"])
				<-time.After(16 * time.Minute)
				require.Equal(t, 1, scrape(t, m)["idempotency_failures_healed"])
			})
		})
	}
}

// A rejected commit may become a dead letter, and a final failure never does.
func TestOnlyCommittedCallbacksAreFinalFailures(t *testing.T) {
	t.Parallel()
	for isFinal, want := range map[bool]int{true: 1, false: 0} {
		m := metrics.New(idempotencytest.NewMemStore(), 0)

		m.Observe(t.Context(), idempotency.Result{
			Outcome: idempotency.Failed, Key: processed.Key, Err: errCarrier, CommitDuration: 1, IsFinalFailure: isFinal,
		})

		values := scrape(t, m)
		require.Equal(t, 1, values["failed"])
		require.Equal(t, want, values["idempotency_final_failures_total"])
		require.Equal(t, want, values["idempotency_failures_healed"])
	}
}

// wrapper hides the optional interfaces of a store.
type wrapper[T any] struct {
	metrics.Store
	inner T
}

func (w wrapper[T]) Unwrap() T { return w.inner }

func TestFailuresHealBehindAWrapper(t *testing.T) {
	t.Parallel()
	store := idempotencytest.NewMemStore()
	tx, _, err := store.Claim(t.Context(), idempotency.Claim{Key: processed.Key})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))

	for _, wrapped := range []metrics.Store{wrapper[idempotency.Store]{store, store}, wrapper[idempotency.Operator]{store, store}} {
		m := metrics.New(wrapped, 0)
		m.Observe(t.Context(), idempotency.Result{Outcome: idempotency.Failed, Key: processed.Key, Err: errCarrier})

		require.Equal(t, 1, scrape(t, m)["idempotency_failures_healed"])
	}
}
