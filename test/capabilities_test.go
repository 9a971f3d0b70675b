package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

type tracedStore struct{ idempotency.Store }

func (s tracedStore) Unwrap() idempotency.Store { return s.Store }

// overtakenTx loses its COMMIT, and another instance processes the event meanwhile.
type overtakenTx struct {
	idempotency.Tx
	overtake func()
}

func (tx overtakenTx) Unwrap() idempotency.Tx { return tx.Tx }

func (tx overtakenTx) Commit(ctx context.Context, _ []*message.Message) error {
	defer tx.overtake()
	return errors.Join(errDown, tx.Rollback(ctx))
}

func TestWrappers(t *testing.T) {
	t.Parallel()
	deliver := func(t *testing.T, store idempotency.Store, handler message.HandlerFunc) []string {
		t.Helper()
		logs := &logtest.Log{}
		m, err := idempotency.New(store, subscriber, idempotency.WithRetention(3*time.Hour), idempotency.WithLogger(logs.Brief()))
		require.NoError(t, err)
		_, _ = m.Middleware(handler)(order("1"))
		return logs.All()
	}
	fail := func(*message.Message) ([]*message.Message, error) { return nil, errPaper }

	inBubble(t, "OfAStoreAreFollowed", func(t *testing.T) {
		store := setup(t).store

		logs := deliver(t, tracedStore{tracedStore{store}}, fail)

		failed, err := store.Failed(t.Context(), "", 10)
		require.NoError(t, err)
		require.Len(t, failed, 1)
		require.NotContains(t, fmt.Sprint(logs), "Unwrap")
	})

	inBubble(t, "OfATxAreFollowed", func(t *testing.T) {
		store, runs := setup(t).store, 0
		var handler message.HandlerFunc = func(msg *message.Message) ([]*message.Message, error) {
			return nil, idempotency.AfterCommit(msg.Context(), func(context.Context) error { runs++; return nil })
		}
		overtake := func() { wait(time.Second); deliver(t, store, handler) }

		deliver(t, wrappingStore{store, func(tx idempotency.Tx) idempotency.Tx { return overtakenTx{tx, overtake} }}, handler)

		require.Equal(t, 1, runs)
	})

	inBubble(t, "WithoutUnwrapAreLoggedOnce", func(t *testing.T) {
		hide := func(tx idempotency.Tx) idempotency.Tx { return struct{ idempotency.Tx }{tx} }

		logs := deliver(t, struct{ idempotency.Store }{wrappingStore{setup(t).store, hide}}, fail)

		for _, missing := range []string{"Operator", "FailureLog", "CallLedger", "TimedTx", "SessionTx", "SelfWaitTx"} {
			require.Equal(t, 1, strings.Count(fmt.Sprint(logs), missing), missing)
		}
	})
}
