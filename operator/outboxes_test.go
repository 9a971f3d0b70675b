package operator_test

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/operatortest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// slowPerson lets something happen before the answer.
type slowPerson struct {
	io.Reader
	meanwhile func()
}

func (p slowPerson) Read(to []byte) (int, error) {
	p.meanwhile()
	return p.Reader.Read(to)
}

// Two messages have the number 1. The one that the person sees is published while they decide.
func TestOutboxMessageIsDiscardedAsSeen(t *testing.T) {
	t.Parallel()
	s := operatortest.NewStore(t)
	s.BlockOutbox(t, "seen")
	s.BlockOutbox(t, "other")
	person := slowPerson{strings.NewReader("yes\n"), func() { s.Exec(t, "delete from idempotency_outbox where position('seen' in payload) > 0") }}

	err := operator.Run(await.Unhurried(t.Context()), s.Store, []string{"discard-outbox", "idempotency_outbox", "1"}, person, io.Discard)

	require.ErrorContains(t, err, "updated after you last viewed it")
	var left int
	require.NoError(t, s.Pool.QueryRow(t.Context(), "select count(*) from idempotency_outbox").Scan(&left))
	require.Equal(t, 1, left)
}
