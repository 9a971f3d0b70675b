package shardtest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// testHistoryOfShards has an order whose events belong to customers on both shards. Its calls are
// spread by their own keys.
func testHistoryOfShards(t *testing.T, s Shop) {
	t.Helper()
	ctx := await.Unhurried(t.Context())
	require.NoError(t, stores.SaveKeyName(ctx, s.Store, "order_id"))
	view, err := sqlstore.New(t.Context(), s.Pool, sqlstore.MySQL(), sqlstore.ForOperators())
	require.NoError(t, err)

	capture := idempotency.Call[int, int]{Name: "capture", Do: func(context.Context, string, int) (int, error) { return 0, nil }}
	idem := s.middleware(t, idempotency.WithOrderingKey("order_id"))
	deliver := func(eventID, customer, order string, handler message.HandlerFunc) error {
		msg := message.NewMessage(eventID, nil)
		msg.Metadata = message.Metadata{"customer_id": customer, "order_id": order}
		defer msg.Nack()
		_, err := idem.Middleware(handler)(msg)
		return err
	}
	pay := func(msg *message.Message) ([]*message.Message, error) {
		_, err := capture.Once(msg.Context(), msg.UUID, 5)
		return nil, err
	}

	// A shard needs more than a page of its own.
	const calls = 6
	var want []string
	for i := range 110 {
		id, customer := fmt.Sprint("E-", i), []string{LowCustomer, HighCustomer}[i%2]
		handler := func(*message.Message) ([]*message.Message, error) { return nil, nil }
		if i%20 == 0 {
			handler, want = pay, append(want, "capture/"+id)
		}
		require.NoError(t, deliver(id, customer, "4711", handler))
		want = append(want, id+"@"+customer)
	}
	require.NoError(t, deliver("other", LowCustomer, "47110", pay))

	pages, err := operatortest.ReadHistory(ctx, view, "4711")
	require.NoError(t, err)
	require.Greater(t, len(pages), 1)
	require.Equal(t, want, operatortest.Subjects(pages))
	require.Empty(t, pages[0].Gaps)

	// One event keeps its returned message, and another fails and is skipped.
	require.NoError(t, deliver("unsent", LowCustomer, "4712", s.CreateLabel))
	require.Error(t, deliver("bad", HighCustomer, "4712", func(*message.Message) ([]*message.Message, error) {
		return nil, idempotency.Permanent(context.Canceled)
	}))
	steps := func() string {
		pages, err := operatortest.ReadHistory(ctx, view, "4712")
		require.NoError(t, err)

		var lines []string
		for _, step := range pages[0].Steps {
			lines = append(lines, step.Kind+" "+step.EventID)
		}
		return strings.Join(lines, ", ")
	}
	await.Value(t, "processed unsent@1, unpublished unsent@1, failed bad@4", steps)
	require.NoError(t, operator.Run(ctx, view, []string{"skip", "--yes", "shipping", "bad@4"}, nil, new(strings.Builder)))
	require.Equal(t, "processed unsent@1, unpublished unsent@1, skipped bad@4, change bad@4", steps())

	s.Exec(t, "update /*vt+ MULTI_SHARD_AUTOCOMMIT */ idempotency_call set begun_at = begun_at - interval 1 day where call_key <> 'other'")
	_, err = s.Purge(t.Context(), "shipping", time.Hour)
	require.NoError(t, err)
	s.RequireRows(t, calls, "idempotency_call where subscriber_id is null and event_id is null and ordering_key is null")
	s.RequireRows(t, 1, "idempotency_call where ordering_key = '47110'")
}
