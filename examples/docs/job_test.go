//go:build docs

package docs

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox"
)

// brokerFunc stands for the publisher of a broker.
type brokerFunc func(messages int) error

func (f brokerFunc) Publish(_ string, messages ...*message.Message) error { return f(len(messages)) }
func (brokerFunc) Close() error                                           { return nil }

// The broker is so far away that Shutdown alone would leave most messages behind.
func TestJobSucceedsOnlyIfItsMessagesHaveLeft(t *testing.T) {
	t.Parallel()
	const orders = 100
	pool := newPool(t, "create table orders (id text)")
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	ctx, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	down := brokerFunc(func(int) error { return errors.New("the broker is down") })
	var sent atomic.Int64
	far := brokerFunc(func(messages int) error {
		time.Sleep(time.Duration(messages) * 70 * time.Millisecond)
		sent.Add(int64(messages))
		return nil
	})

	err := runJob(ctx, db, down, func(publisher message.Publisher) error {
		for range orders {
			require.NoError(t, placeOrder(ctx, pool, publisher, "O-104"))
		}
		giveUp()
		return nil
	}, outbox.WithName("nightly"))
	require.ErrorContains(t, err, "messages may stay in the outbox")

	require.NoError(t, runJob(t.Context(), db, far, func(message.Publisher) error { return nil }, outbox.WithName("nightly")))
	require.EqualValues(t, orders, sent.Load())
}
