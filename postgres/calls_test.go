package postgres_test

import (
	"context"
	"errors"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// interruptedLedger commits the record of a call, but loses the server's answer while the broker recalls the message.
type interruptedLedger struct {
	*postgres.Store
	loseAnswer, recall func()
}

func (l interruptedLedger) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	defer l.recall()
	l.loseAnswer()
	return l.Store.BeginCall(ctx, c)
}

func TestRecalledMessageLeavesNoRecordOfACallThatWasNotMade(t *testing.T) {
	t.Parallel()
	var wire pgtest.Wire
	store, err := postgres.Open(t.Context(), pgtest.Open(t, wire.Config(t, 2)), postgres.WithSchema(pgtest.Schema(t)))
	require.NoError(t, err)
	ctx, recall := context.WithCancel(t.Context())
	defer recall()
	ledger := interruptedLedger{store, sync.OnceFunc(func() { wire.CutCommit(true) }), recall}
	idem, err := idempotency.New(ledger, idempotency.WithSubscriberID("billing"), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	pay := idempotency.Call[string, string]{Name: "pay", Do: func(context.Context, string, string) (string, error) { return "", errors.New("it was made") }}
	msg := message.NewMessageWithContext(ctx, "1", nil)

	_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		_, err := pay.Once(msg.Context(), "P-1", "")
		return nil, err
	})(msg)

	require.NoError(t, err)
	await.Receive(t, msg.Nacked())
	record, err := store.LookupCall(t.Context(), idempotency.CallID{Name: "pay", Key: "P-1"})
	require.NoError(t, err)
	require.Nil(t, record)
}
