package operator_test

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// run runs a command that must succeed.
func (s *site) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := s.answer(t, "yes\n", args...)
	require.NoError(t, err, out)
	return out
}

// answer runs a command that may fail, and gives it the input.
func (s *site) answer(t *testing.T, input string, args ...string) (string, error) {
	t.Helper()
	var out strings.Builder
	err := operator.Run(await.Unhurried(t.Context()), s.Store, args, strings.NewReader(input), &out)
	return out.String(), err
}

// deliver gives an event to the handler of billing, as a broker would.
func (s *site) deliver(t *testing.T, id, payload string, handle func(ctx context.Context) error) error {
	t.Helper()
	store := savingStore{s.Store, make(chan error, 1)}
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("billing"), idempotency.WithRetries(0))
	require.NoError(t, err)
	msg := message.NewMessage(id, []byte(payload))
	_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, handle(msg.Context()) })(msg)
	if err != nil {
		// On a slow machine, the error is saved in the background.
		require.NoError(t, await.Receive(t, store.saved))
	}
	return err
}

// savingStore signals when it has saved a failure.
type savingStore struct {
	*postgres.Store
	saved chan error
}

func (s savingStore) SaveFailure(ctx context.Context, e idempotency.FailedEvent) error {
	err := s.Store.SaveFailure(ctx, e)
	s.saved <- err
	return err
}

func TestEventThatWaitsForCall(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	s.Exec(t, `delete from idempotency_produced_message`)
	s.Exec(t, `delete from idempotency_call`)
	type receipt struct{ Charge string }
	var charge string
	capture := idempotency.Call[int, receipt]{Name: "payment.capture", Do: func(context.Context, string, int) (receipt, error) {
		return receipt{}, errors.New("connection reset")
	}}
	pay := func(ctx context.Context) error {
		answer, err := capture.Once(ctx, "O-7", 12)
		charge = answer.Charge
		return err
	}
	require.ErrorIs(t, s.deliver(t, "order/7", "", pay), idempotency.ErrUncertain)

	// The call is still young, but the event has failed.
	_, body := request(t, http.MethodGet, s.URL, nil)
	require.Contains(t, body, "1 problem needs attention")
	require.Contains(t, body, "<h2>Failed events</h2>")
	require.Contains(t, body, "the call may have been executed: connection reset")
	_, body = request(t, http.MethodGet, s.URL+"?event=order/7", nil)
	require.Regexp(t, `[Cc]all payment\.capture/O-7 [^<]*`+settleAdvice, body)
	require.Contains(t, body, `href="?event=payment.capture%2fO-7"`)

	s.Exec(t, `update idempotency_call set begun_at = begun_at - interval '1 hour', held_until = now()`)
	_, body = request(t, http.MethodGet, s.URL, nil)
	require.Contains(t, body, "1 problem needs attention", "the event counts with its call")
	require.Contains(t, body, "for order/7 in billing")
	_, body = request(t, http.MethodGet, s.URL+"?event=payment.capture/O-7", nil)
	require.Contains(t, body, "order/7</bdi></a> for billing")
	require.Contains(t, s.run(t, "event", "payment.capture/O-7"), "waiting      order/7 for billing")

	// An answer with a wrong type fails the event again, and is replaced.
	s.run(t, "executed", "payment.capture", "O-7", `"ch_1"`)
	require.Error(t, s.deliver(t, "order/7", "", pay))
	_, body = request(t, http.MethodGet, s.URL+"?event=order/7", nil)
	require.Contains(t, body, "fit the type operator_test.receipt")
	require.Contains(t, body, `href="?event=payment.capture%2fO-7"`)
	require.Contains(t, s.run(t, "executed", "payment.capture", "O-7", `{"Charge":"ch_1"}`), `response     "ch_1"`)
	require.NoError(t, s.deliver(t, "order/7", "", pay))
	require.Equal(t, "ch_1", charge)
	_, body = request(t, http.MethodGet, s.URL, nil)
	require.Contains(t, body, "No failed or parked events")
}

func TestFailedConflictSaysWhatHelps(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	succeed := func(context.Context) error { return nil }
	require.NoError(t, s.deliver(t, "order/8", "12 EUR", succeed))
	require.ErrorIs(t, s.deliver(t, "order/8", "13 EUR", succeed), idempotency.ErrConflict)

	_, body := request(t, http.MethodGet, s.URL+"?event=order/8", nil)
	require.Contains(t, body, "processed the event just now")
	require.Contains(t, body, "event ID reused with different content")
	require.Contains(t, body, "republish this one with a new event ID")
	out := s.run(t, "event", "order/8")
	require.Contains(t, out, "billing will skip redeliveries")
	require.Contains(t, out, "republish this one with a new event ID")

	const dismiss = "?do=dismiss&of=billing&id=order/8"
	form := s.look(t, dismiss)
	require.ErrorIs(t, s.deliver(t, "order/8", "14 EUR", succeed), idempotency.ErrConflict)
	code, body := s.post(t, dismiss, form)
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, body, "2 times in total")
	code, body = s.post(t, dismiss, s.look(t, dismiss))
	require.Equal(t, http.StatusOK, code)
	require.Contains(t, body, "The failed event was dismissed.")
	require.NotContains(t, body, "event ID reused")
	require.Contains(t, body, "processed the event just now")
}

func TestFailureWithoutEventID(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	require.ErrorIs(t, s.deliver(t, "", "", nil), idempotency.ErrMissingKey)

	_, body := request(t, http.MethodGet, s.URL, nil)
	require.Contains(t, body, "(no event ID)")
	_, body = request(t, http.MethodGet, s.URL+"?event=", nil)
	require.Contains(t, body, "event ID is missing")
	code, _ := s.post(t, "?do=dismiss&of=billing&id=", url.Values{})
	require.Equal(t, http.StatusOK, code)
	_, body = request(t, http.MethodGet, s.URL, nil)
	require.NotContains(t, body, "(no event ID)")
}

// wrapper hides the optional interfaces of a store.
type wrapper[T any] struct {
	operator.Store
	inner T
}

func (w wrapper[T]) Unwrap() T { return w.inner }

func TestWrappedStoreKeepsItsFailures(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	store := wrapper[idempotency.Operator]{s.Store, wrapper[idempotency.Store]{s.Store, s.Store}}
	s.fail(t, "order/7", "no rate")
	s.fail(t, "order/8", "no rate")

	for _, args := range [][]string{{"dismiss", "billing", "order/7"}, {"dismiss-group", "billing", parked.GroupOf("no rate")}} {
		require.NoError(t, operator.Run(await.Unhurried(t.Context()), store, args, strings.NewReader("yes\n"), new(strings.Builder)))
	}

	require.NotContains(t, s.run(t, "status"), "no rate")
}
