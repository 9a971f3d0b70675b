package operator_test

import (
	"context"
	"errors"
	"html"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// settleAdvice ends each piece of advice that tells the user to settle a call.
const settleAdvice = "mark it as executed or not executed"

// charge returns a handler that makes the call capture/P-1, to which the provider responds with providerErr.
func charge(providerErr error) func(context.Context) error {
	capture := idempotency.Call[int, string]{
		Name: "capture",
		Do:   func(context.Context, string, int) (string, error) { return "ch_1", providerErr },
	}

	return func(ctx context.Context) error {
		_, err := capture.Once(ctx, "P-1", 500)
		return err
	}
}

// failAndPark leaves the events "failed" and "parked" with the library's real error, and ends the call's Timeout.
func (s *site) failAndPark(t *testing.T, handle func(context.Context) error) {
	t.Helper()

	err := s.deliver(t, "failed", "", handle)
	require.Error(t, err)

	s.stick(t, "parked", err.Error(), "")
	s.Exec(t, `update idempotency_call set held_until = now()`)
}

// requireCallAdvice checks each place where the CLI or the web UI advises on the events of failAndPark.
func (s *site) requireCallAdvice(t *testing.T, want string) {
	t.Helper()

	for _, out := range []string{
		s.run(t, "event", "failed"),
		s.run(t, "event", "parked"),
		s.run(t, "parked", "parked"),
		s.get(t, "?event=failed"),
		s.get(t, "?parked=1"),
	} {
		require.Contains(t, html.UnescapeString(out), want)
		require.Equal(t, strings.Contains(want, settleAdvice), strings.Contains(out, settleAdvice), out)
	}
}

func TestAdviceToSettleEndsWithTheAnswer(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	s.failAndPark(t, charge(errors.New("connection reset")))
	s.requireCallAdvice(t, "Check with the provider whether call capture/P-1 went through, and "+settleAdvice+".")

	s.run(t, "executed", "capture", "P-1", `"ch_1"`)
	s.requireCallAdvice(t, "now has a response")
	require.NoError(t, s.deliver(t, "failed", "", charge(nil)))
}

func TestAdviceForACallNamesARepairThatWorks(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct{ damage, advice, repair string }{
		"OtherRequest": {
			damage: `update idempotency_call set request = '5000'`,
			advice: "changing its response won't help",
			repair: `update idempotency_call set request = '500'`,
		},
		"OtherRequestWithoutAnswer": {
			damage: `update idempotency_call set request = '5000', answer = null, held_until = now()`,
			advice: "mark it as not executed to allow the new request",
			repair: `delete from idempotency_call`,
		},
		"UndecodableAnswer": {
			damage: `update idempotency_call set answer = '1'`,
			advice: "replace the response if it was mistyped",
			repair: `update idempotency_call set answer = '"ch_1"'`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newQuietSite(t)
			require.NoError(t, s.deliver(t, "first", "", charge(nil)))
			s.Exec(t, test.damage)

			s.failAndPark(t, charge(nil))
			s.requireCallAdvice(t, test.advice)

			s.Exec(t, test.repair)
			require.NoError(t, s.deliver(t, "failed", "", charge(nil)))
		})
	}
}

func TestAdviceForAnErasedRequest(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	require.NoError(t, s.deliver(t, "first", "", charge(nil)))
	s.Exec(t, `update idempotency_call set request = '"erased"'`)

	s.failAndPark(t, charge(nil))

	s.requireCallAdvice(t, "discard or dismiss the event instead of retrying it")
	require.Contains(t, html.UnescapeString(s.get(t, "?do=executed&of=capture&id=P-1")), "a new response won't help")
}

func TestAdviceForAnUnusedAnswer(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)

	hasAsked := false
	s.failAndPark(t, func(ctx context.Context) error {
		if hasAsked {
			return nil
		}

		hasAsked = true
		return charge(nil)(ctx)
	})

	s.requireCallAdvice(t, "uses the same operation key on every run")
}

func TestEventWithRetriesLeftNeedsSettlingOnlyIfItsCallIsUncertain(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	uncertain := s.deliver(t, "failed", "", charge(errors.New("connection reset")))
	require.ErrorIs(t, uncertain, idempotency.ErrUncertain)

	// The second error is that of a call with Repeat, which the next retry makes again.
	for text, want := range map[string]bool{uncertain.Error(): true, `call "capture/P-1": timeout`: false} {
		failure := parked.Failure{State: parked.Retrying, Error: text, Attempts: 1, Delay: time.Hour}
		require.NoError(t, s.park(t.Context(), "parked", failure))

		out := s.run(t, "parked", "parked")

		require.Equal(t, !want, strings.Contains(out, "until its next retry"), out)
		require.Equal(t, want, strings.Contains(out, settleAdvice), out)

		s.run(t, "discard-parked", "billing", "parked")
		s.run(t, "forget", "billing", "parked")
	}
}

// A retry can't help these events, however many there are and however long they've been parked.
func TestEventsThatWaitForACallAreNoBacklog(t *testing.T) {
	t.Parallel()
	s := newQuietSite(t)
	uncertain := s.deliver(t, "failed", "", charge(errors.New("connection reset")))
	s.parkMany(t, 5, parked.Failure{State: parked.Retrying, Error: uncertain.Error(), Attempts: 1, Delay: time.Hour})
	s.Exec(t, `update idempotency_call set held_until = now()`)

	for range 2 {
		out := s.run(t, "status")

		require.Regexp(t, "(?s)^1 thing needs you.*5 events .* waiting for you to settle a call.*executed capture P-1 ANSWER", out)
		require.NotRegexp(t, "roll it back|still being retried", out)
		s.Exec(t, "update idempotency_parked set parked_at = parked_at - 31 * 60e6")
	}

	// The call was marked as not executed, and a retry is making it again.
	s.Exec(t, `update idempotency_call set begun_at = now(), held_until = now() + interval '1 minute'`)
	require.NotContains(t, s.run(t, "status"), "settle")
}
