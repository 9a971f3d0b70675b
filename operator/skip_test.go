package operator_test

import (
	"io"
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

var reused = idempotency.Key{SubscriberID: "billing", EventID: "reused"}

// parkTwin parks a message with the event ID of reused. Its content is also its fingerprint.
func (s *site) parkTwin(t *testing.T, subscriberID, content string) {
	t.Helper()
	e := parked.Event{Name: "billing", SubscriberID: subscriberID, EventID: reused.EventID, Fingerprint: []byte(content), Message: message.NewMessage("", []byte(content))}
	require.NoError(t, s.table().Park(t.Context(), e, parked.Failure{State: parked.Stuck, Error: "no rate"}, parked.Limits{}))
}

// requireUnclaimed checks that so many messages are parked, and that their retries would not be duplicates.
func (s *site) requireUnclaimed(t *testing.T, messages int) {
	t.Helper()
	events, err := s.table().List(t.Context(), parked.Query{})
	require.NoError(t, err)
	require.Len(t, events, messages)
	record, err := s.Store.Lookup(t.Context(), reused)
	require.NoError(t, err)
	require.Nil(t, record)
}

func TestSkipSparesMessagesThatItDidNotName(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	const query = "?do=skip&of=billing&id=reused"
	form := s.look(t, query)
	skip := func(meanwhile string) error {
		person := slowPerson{strings.NewReader("yes\n"), func() { s.parkTwin(t, "billing", meanwhile) }}
		return operator.Run(await.Unhurried(t.Context()), s.Store, []string{"skip", "billing", "reused"}, person, io.Discard)
	}

	require.ErrorContains(t, skip("first"), "updated after you last viewed it")
	code, _ := s.post(t, query, form)
	require.Equal(t, http.StatusConflict, code)
	require.Regexp(t, `(?s)2 parked messages.*discard-parked.*\+1 .*\+2 `, skip("second"))
	s.requireUnclaimed(t, 2)

	s.run(t, "discard-parked", "billing", "+1")
	s.requireUnclaimed(t, 1)
	require.Contains(t, s.run(t, "skip", "billing", "reused"), "as number 2")
	record, err := s.Store.Lookup(t.Context(), reused)
	require.NoError(t, err)
	require.Equal(t, "second", string(record.Fingerprint), "a later message with other content must be a conflict")
}

func TestSkipSparesTheParkedMessageOfAnotherHandler(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkTwin(t, reused.SubscriberID, "first")

	out := s.run(t, "skip", "shipping", reused.EventID)

	require.Contains(t, out, "The event is skipped")
	s.requireUnclaimed(t, 1)
}

// whileHeld starts an action on reused, and returns when that waits for the claim of the transaction.
func (s *site) whileHeld(t *testing.T, action string) (holder pgx.Tx, result chan error) {
	t.Helper()
	own, err := postgres.New(t.Context(), pgtest.Open(t, s.Pool.Config()))
	require.NoError(t, err)
	holder, err = pgtest.Open(t, s.Pool.Config()).Begin(t.Context())
	require.NoError(t, err)
	var pid int
	require.NoError(t, holder.QueryRow(t.Context(), "insert into idempotency_claim values ('billing', 'reused', now(), '') returning pg_backend_pid()").Scan(&pid))
	result = make(chan error)
	go func() {
		result <- operator.Run(await.Unhurried(t.Context()), own, []string{action, "--yes", "billing", "reused"}, nil, io.Discard)
	}()
	await.True(t, func() (isWaiting bool) {
		err := s.Pool.QueryRow(t.Context(), "select count(*) > 0 from pg_stat_activity where $1 = any(pg_blocking_pids(pid))", pid).Scan(&isWaiting)
		return err == nil && isWaiting
	})
	return holder, result
}

func TestTwinThatIsParkedDuringTheWaitStays(t *testing.T) {
	t.Parallel()
	for _, action := range []string{"skip", "discard-parked"} {
		s := newQuietSite(t)
		if action != "skip" {
			s.parkTwin(t, "billing", "first")
		}
		holder, result := s.whileHeld(t, action)

		// With its real subscriber ID, the twin would wait for the claim, and might lose the race.
		s.parkTwin(t, "other", "second")
		s.Exec(t, "update idempotency_parked set subscriber_id = 'billing'")
		require.NoError(t, holder.Rollback(t.Context()))

		if err := await.Receive(t, result); action == "skip" {
			require.ErrorContains(t, err, "has just been parked or removed")
		} else {
			require.NoError(t, err)
		}
		s.requireUnclaimed(t, 1)
	}
}

func TestSkipOfAParkedEventWaitsForItsRetry(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkTwin(t, "billing", "first")
	retry, result := s.whileHeld(t, "skip")

	require.NoError(t, retry.Rollback(t.Context()))

	require.NoError(t, await.Receive(t, result))
	require.Contains(t, s.run(t, "event", "reused"), "skipped the event for billing")
	s.run(t, "forget", "billing", "reused")
	s.requireUnclaimed(t, 0)

	s.parkTwin(t, "billing", "first")
	retry, result = s.whileHeld(t, "skip")

	require.NoError(t, retry.Commit(t.Context()))

	require.ErrorContains(t, await.Receive(t, result), "the handler finished processing the event before it could be skipped")
}

func TestNumberThatHasAnotherMessageIsNotDiscarded(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	s.parkTwin(t, "billing", "first")
	const query = "?do=discard-parked&of=billing&id=1"
	form := s.look(t, query)
	s.Exec(t, "truncate idempotency_parked restart identity")
	s.parkTwin(t, "billing", "second")

	code, _ := s.post(t, query, form)

	require.Equal(t, http.StatusConflict, code)
	s.requireUnclaimed(t, 1)
}

func TestSkipOfAnUnseenEventSaysWhatItDrops(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	require.Contains(t, s.run(t, "skip", "billing", "order/2"), "Every message with this event ID will be dropped")
}
