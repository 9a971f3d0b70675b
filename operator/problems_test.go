package operator_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/shards"
)

func (s *site) parkMany(t *testing.T, events int, failure parked.Failure) {
	t.Helper()
	for i := range events {
		id := fmt.Sprint(failure.State, i)
		e := parked.Event{Name: "billing", SubscriberID: "invoices", EventID: id, Message: message.NewMessage(id, nil)}
		require.NoError(t, s.table().Park(t.Context(), e, failure, parked.Limits{}))
	}
}

func (s *site) process(t *testing.T, subscriberID string, events int, age string) {
	t.Helper()
	s.Exec(t, fmt.Sprintf(`insert into idempotency_claim
		select '%s', gen_random_uuid(), now() - interval '%s', 'orders' from generate_series(1, %d)`, subscriberID, age, events))
}

func TestParkedEventsNeedAttentionIfManyFailOrTheyWaitLong(t *testing.T) {
	t.Parallel()
	failed := parked.Failure{State: parked.Retrying, Error: "no such column"}
	for name, c := range map[string]struct {
		failure           parked.Failure
		events, processed int
		change, want      string
	}{
		"Few":              {failure: failed, events: 4, want: "4 parked events will be retried"},
		"Many":             {failure: failed, events: 5, processed: 44, want: "(?s)^5 things need you.*Many events are failing"},
		"ATenth":           {failure: failed, events: 5, processed: 45, want: "^5 parked events"},
		"ServiceIsDown":    {failure: parked.Failure{State: parked.Unavailable, Error: "503"}, events: 5, want: "^5 parked events"},
		"HaveNotFailedYet": {failure: parked.Failure{State: parked.Retrying}, events: 5, want: "^5 parked events"},
		"HandlerIsPaused": {
			failure: failed, events: 5, want: "^5 parked events",
			change: "insert into idempotency_claim values ('(paused) billing', 'pause@0', now(), '')",
		},
		"ParkedOneByOne": {
			failure: failed, events: 5, want: "^5 parked events",
			change: "update idempotency_parked set parked_at = parked_at - id * 4 * 60e6",
		},
		"SharesItsErrorWithAnOldStuckOne": {
			failure: failed, events: 2, want: "^1 thing needs you",
			change: "update idempotency_parked set parked_at = parked_at - 600 * 60e6, state = 'stuck' where id = 1",
		},
		"Long": {
			failure: failed, events: 1, want: "(?s)^1 thing needs you.*more than 30 minutes",
			change: "update idempotency_parked set parked_at = parked_at - 31 * 60e6",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newQuietSite(t)
			s.parkMany(t, c.events, c.failure)
			s.process(t, "invoices", c.processed, "1 minute")
			s.process(t, "invoices", 100, "5 minutes")
			if c.change != "" {
				s.Exec(t, c.change)
			}

			require.Regexp(t, c.want, s.run(t, "status"))
		})
	}
}

// The overview reads only 10,000 failures, which here cover a small part of five minutes.
func TestFloodInHeavyTraffic(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.process(t, "ship", 100_000, "2 minutes")
	s.Exec(t, `insert into idempotency_claim select 'ship', i, now() - i * interval '1 ms', 'orders' from generate_series(1, 10100) i;
		insert into idempotency_change select event_id, '', 'ship', claimed_at, 'OnFinalFailure', 'final-failure', 'no rate for ' || event_id
		from idempotency_claim where subscriber_id = 'ship' and length(event_id) < 6; analyze idempotency_claim`)

	require.Regexp(t, "(?s)^At least 10,000 things need you.*Earlier failures.*changes ship --final-failures\n", s.run(t, "status"))

	// A flood that began well after the oldest of them is complete.
	s.Exec(t, `update idempotency_change set changed_at = changed_at - interval '2 hours' where event_id::int > 20;
		delete from idempotency_claim where length(event_id) > 6;
		update idempotency_claim set claimed_at = now() + interval '1 minute' where subscriber_id = 'ship' and event_id::int > 20`)
	require.Regexp(t, "(?s)^20 things need you.*--since", s.run(t, "status"))
}

func TestOutageIsReportedOnce(t *testing.T) {
	t.Parallel()
	eu, us := newQuietSite(t), newQuietSite(t)
	store, err := shards.New(map[string]shards.Shard{"eu": eu.Store, "us": us.Store}, func(string) string { return "eu" })
	require.NoError(t, err)
	look := func(store operator.Store, query string) string {
		return serve(t, operator.Handler(store, nil), http.MethodGet, query)
	}

	eu.Exec(t, "delete from idempotency_claim")
	us.Pool.Close()

	page := look(us.Store, "")
	require.Contains(t, page, "<h1>The database is unreachable</h1>")
	require.Equal(t, 1, strings.Count(page, "closed pool"))
	require.Equal(t, 1, strings.Count(look(us.Store, "?event=1"), "closed pool"))

	page = look(store, "")
	require.Contains(t, page, "<h1>This page is incomplete</h1>", "one shard still responds")
	require.Equal(t, 1, strings.Count(page[strings.Index(page, "<section"):], "closed pool"))

	var text, asJSON strings.Builder
	err = operator.Run(t.Context(), us.Store, []string{"status"}, nil, &text)
	require.Regexp(t, "^At least 1 thing needs you\n", text.String())
	require.Equal(t, 1, strings.Count(text.String()+err.Error(), "closed pool"))

	require.Error(t, operator.Run(t.Context(), us.Store, []string{"status", "--json"}, nil, &asJSON))
	require.Regexp(t, `(?s)"Kind": "database-unreachable".*"failed events: .*"calls: `, asJSON.String())
}

func TestLockedAuditLogDoesNotLookHealthy(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		var out strings.Builder

		require.NoError(t, operator.Run(t.Context(), lockedStore(t, "idempotency_change"), []string{"status"}, nil, &out))

		require.Regexp(t, "(?s)^At least .*Couldn't check whether many events are failing", out.String())
	})
}
