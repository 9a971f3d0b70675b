package idempotency_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

func TestWithSubscriberIDs(t *testing.T) {
	t.Parallel()
	ids := idempotency.WithSubscriberIDs(map[string]string{"label": "shop.1", "bill": "shop.2", "of another router": "shop.3"})

	inBubble(t, "GivesEachHandlerItsID", func(t *testing.T) {
		b, r := setup(t, ids), newRouter(t)
		b.Install(r.Router, "label", "bill")
		r.addConsumer("label", "orders", createLabel)
		r.addConsumer("bill", "payments", createLabel)
		r.addConsumer("uncovered", "prices", createLabel)
		r.start(t)

		r.publish(t, "orders", order("1"))
		r.publish(t, "payments", order("1"))

		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Processed}, b.outcomes())
		require.Equal(t, "shop.1", b.observed()[0].Key.SubscriberID)
		require.Equal(t, "shop.2", b.observed()[1].Key.SubscriberID)
	})

	inBubble(t, "StopsTheStartAfterARename", func(t *testing.T) {
		r := newRouter(t)
		setup(t, ids).Install(r.Router)
		r.addConsumer("print-label", "orders", createLabel)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		err := r.Run(ctx)

		require.ErrorIs(t, err, idempotency.ErrSetup)
		require.ErrorContains(t, err, `handler "print-label" is not in WithSubscriberIDs`)
	})

	t.Run("IsCheckedByNew", func(t *testing.T) {
		t.Parallel()
		for want, options := range map[string][]idempotency.Option{
			"the map is empty":         {idempotency.WithSubscriberIDs(nil)},
			`handler "a": it is empty`: {idempotency.WithSubscriberIDs(map[string]string{"a": ""})},
			`"a" and "b" share ID "x"`: {idempotency.WithSubscriberIDs(map[string]string{"a": "x", "b": "x"})},
			"remove WithSubscriberID":  {ids, subscriber},
			"and WithSubscriberPrefix": {ids, idempotency.WithSubscriberPrefix("shop.")},
		} {
			_, err := idempotency.New(idempotencytest.NewMemStore(), options...)
			require.ErrorContains(t, err, want)
		}
	})
}
