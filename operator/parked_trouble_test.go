package operator_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"html"
	"net/http"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// newQuietSite has the tables of parking, and nothing that needs a person.
func newQuietSite(t *testing.T) *site {
	t.Helper()
	s := newSite(t)
	s.Exec(t, `delete from idempotency_produced_message; delete from idempotency_call`)
	require.NoError(t, s.table().Maintain(t.Context(), "billing"))
	return s
}

// park has room for one event.
func (s *site) park(ctx context.Context, id string, f parked.Failure) error {
	e := parked.Event{Name: "billing", SubscriberID: "billing", EventID: id, Message: message.NewMessage(id, nil)}
	return s.table().Park(ctx, e, f, parked.Limits{Events: 1})
}

func TestOnlyProcessedEventsLookLikeRecordsInJSON(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.fail(t, "failed", "timeout")
	require.NoError(t, s.park(t.Context(), "discarded", parked.Failure{State: parked.Stuck}))
	s.run(t, "discard-parked", "billing", "1")
	require.NoError(t, s.park(t.Context(), "parked", parked.Failure{State: parked.Stuck}))

	for id, want := range map[string]string{"failed": "", "discarded": "", "parked": "", "order/1": "order/1"} {
		var records []idempotency.Record
		require.NoError(t, json.Unmarshal([]byte(s.run(t, "event", "--json", id)), &records))
		require.Equal(t, want, records[0].EventID)
	}
}

func TestFullParkingNeedsAPerson(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	require.NoError(t, s.park(t.Context(), "1", parked.Failure{State: parked.Retrying}))

	require.ErrorIs(t, s.park(t.Context(), "2", parked.Failure{State: parked.Retrying}), parked.ErrFull)

	for headline, out := range map[string]string{"problem needs attention": html.UnescapeString(s.get(t, "")), "thing needs you": s.run(t, "status")} {
		require.Contains(t, out, headline)
		require.Contains(t, out, "billing couldn't park a message within the last minute, because parking was full")
	}
}

func TestHalfCommittedEventHasItsOwnAdvice(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	halfDone := s.deliver(t, "half", "", func(ctx context.Context) error {
		tx, err := idempotency.TxFromContext[pgx.Tx](ctx)
		require.NoError(t, err)
		_, err = tx.Conn().Exec(ctx, "commit")
		require.NoError(t, err)
		return http.ErrNoLocation
	})

	require.NoError(t, s.park(t.Context(), "half", parked.Failure{State: parked.Stuck, Error: halfDone.Error(), DespiteClaim: true}))

	require.Contains(t, s.get(t, "?event=half"), "a retry would skip it")
}

func TestRoleThatCannotSeeParkedEventsIsTold(t *testing.T) {
	t.Parallel()
	s, role := newQuietSite(t), "role_"+strings.ToLower(rand.Text())
	config := s.Pool.Config()
	s.Exec(t, fmt.Sprintf(`create role %s; grant usage on schema %s to %[1]s; grant all on all tables in schema %[2]s to %[1]s;
		revoke all on idempotency_parked from %[1]s`, role, config.ConnConfig.RuntimeParams["search_path"]))
	defer s.Exec(t, "drop owned by "+role+"; drop role "+role)
	config.ConnConfig.RuntimeParams["role"] = role
	store, err := postgres.New(t.Context(), pgtest.Open(t, config))
	require.NoError(t, err)

	for _, query := range []string{"", "?event=unknown"} {
		body := serve(t, operator.Handler(store, nil), http.MethodGet, query)
		require.NotRegexp(t, "No failed or parked events|No matches were found", body)
		require.Contains(t, body, "may not read the tables idempotency_parked")
	}
	require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, []string{"event", "--json", "order/1"}, nil, new(strings.Builder)))

	var out strings.Builder
	for _, args := range [][]string{{"export", "billing"}, {"group", "--json", "billing", parked.GroupOf("")}} {
		require.ErrorContains(t, operator.Run(t.Context(), store, args, nil, &out), "grant access")
		require.Empty(t, out.String())
	}
	require.NoError(t, operator.Run(t.Context(), store, []string{"skip", "--yes", "billing", "order/2"}, nil, &out))
	require.Contains(t, out.String(), "can't see parked events")
}
