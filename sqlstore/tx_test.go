package sqlstore_test

import (
	"database/sql"
	"runtime"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestSQLTxIsMadeWhenTheHandlerAsks(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 1).ConnConfig, 2)
	defer func() { require.NoError(t, b.DB().Close()) }()
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)

	_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		require.NoError(t, b.DB().PingContext(msg.Context()))
		require.False(t, hasBegunSQLTx())

		tx, err := idempotency.TxFromContext[*sql.Tx](msg.Context())
		require.NoError(t, err)
		require.True(t, hasBegunSQLTx())
		again, err := idempotency.TxFromContext[*sql.Tx](msg.Context())
		require.NoError(t, err)
		require.Same(t, tx, again)
		return nil, b.Write(msg.Context(), tx, "label")
	})(message.NewMessage("1", nil))

	require.NoError(t, err)
	requireEffects(t, b, map[string]int{"label": 1})
}

func TestSQLTxThatIsMadeAfterTheCommitHasEnded(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 1).ConnConfig, 2)
	tx, _, err := b.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: "1"})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))

	err = b.Write(t.Context(), tx.Raw(), "too late")

	require.ErrorIs(t, err, sql.ErrTxDone)
	requireEffects(t, b, map[string]int{})
}

// hasBegunSQLTx reports whether the caller has started the goroutine that each open *sql.Tx has.
func hasBegunSQLTx() bool {
	traces := make([]byte, 4<<20)
	all := string(traces[:runtime.Stack(traces, true)])
	own, _, _ := strings.Cut(all, " [")
	return strings.Contains(all, "created by database/sql.(*DB).beginDC in "+own+"\n")
}
