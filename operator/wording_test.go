package operator_test

import (
	"context"
	"errors"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/operator"
)

func TestLabelAgreesWithTheNumberOfEvents(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.stick(t, "a", "no card", "")
	s.stick(t, "b", "no card", "")

	require.Contains(t, s.get(t, ""), `2 events</a> <small class="warm">need attention`)
	require.Regexp(t, "2 events .* need attention", s.run(t, "status"))
}

// unreachableStore fails as pgx does, with a line for each address.
type unreachableStore struct{ *idempotencytest.MemStore }

func (unreachableStore) Stats(context.Context) ([]idempotency.SubscriberStats, error) {
	return nil, errors.New("failed to connect:\n\tfirst address\n\tsecond address")
}

func TestLineBreaksInErrorsAreNotEscaped(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	key := idempotency.Key{SubscriberID: "billing", EventID: "a"}
	require.NoError(t, s.Store.SaveFailure(t.Context(), idempotency.FailedEvent{Key: key, Outcome: idempotency.Processed, Error: "one\r\ntwo"}))

	page := serve(t, operator.Handler(unreachableStore{idempotencytest.NewMemStore()}, nil), http.MethodGet, "")

	require.Contains(t, page, "failed to connect: first address second address")
	require.NotContains(t, page+s.run(t, "changes", "billing")+s.get(t, "?changes=billing"), `\u000`)
}
