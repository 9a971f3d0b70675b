package repairtest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
)

// startPayments runs the handler "pay", whose calls get no response. It retries a parked event
// only on request.
func (s *service) startPayments() {
	idem, err := idempotency.New(s.Store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(s.t, err)
	router, err := message.NewRouter(message.RouterConfig{}, nil)
	require.NoError(s.t, err)
	idem.Install(router)

	capture := idempotency.Call[string, string]{Name: "capture", Timeout: time.Hour, Do: func(context.Context, string, string) (string, error) {
		return "", errors.New("bad gateway")
	}}
	subscriber := parking.Wrap(s.broker, parking.WithBackoff(time.Hour, time.Hour),
		parking.WithKey(func(msg *message.Message) string { return msg.UUID }))
	router.AddConsumerHandler("pay", "orders", subscriber, func(msg *message.Message) error {
		_, err := capture.Once(msg.Context(), string(msg.Payload), "")
		return err
	})

	var running sync.WaitGroup
	running.Go(func() { _ = router.Run(s.t.Context()) })
	s.t.Cleanup(running.Wait)
	await.Receive(s.t, router.Running())
}

func eventsWaitForAPersonToSettleACall(t *testing.T, d dbtest.Driver) {
	const label = "waiting for you to settle a call"
	s := newService(t, d)
	s.startPayments()
	s.send("O-1", "P-1")
	s.send("O-2", "P-2")

	requireWaiting := func() {
		t.Helper()
		page, out := s.requireShown("", label, "P-1", "P-2")
		require.Contains(t, page, "2 problems need attention")
		require.Contains(t, page, "do=not-executed")
		require.Regexp(t, "(?s)^2 things need you.*idempotency executed NAME KEY ANSWER.*idempotency not-executed NAME KEY", out)
		require.NotRegexp(t, "will be retried|waiting for a (retry|service)", page+out)

		var status struct {
			Problems     []struct{ Kind, Name string }
			ParkedGroups []struct{ AwaitingCall int }
		}
		require.NoError(t, json.Unmarshal([]byte(s.run("status", "--json", "--no-payloads")), &status))
		require.Equal(t, "[{uncertain-call capture}]", fmt.Sprint(status.Problems))
		require.Contains(t, []string{"[{2}]", "[{1} {1}]"}, fmt.Sprint(status.ParkedGroups))

		page, out = s.requireShown("O-1", "can't continue until you settle", "executed or not executed")
		require.Contains(t, out, "idempotency not-executed capture P-1")
		require.NotRegexp(t, "will be retried|next retry", page+out)

		code, page := s.page("event=O-", nil)
		require.Equal(t, http.StatusOK, code)
		require.Contains(t, page, label)
		require.NotRegexp(t, "waiting for a (retry|service)", page+s.run("event", "O-"))
	}
	requireWaiting()

	// Until the call's Timeout has expired, a retry parks the event as if the provider were down.
	s.run("retry", "--yes", "pay", "O-1")
	await.Value(t, parked.Unavailable, func() parked.State { return s.parked("pay")[0].State })
	requireWaiting()

	// The event's error is the same after its call has been settled, but now a retry does help.
	s.Exec(t, "update idempotency_call set held_until = begun_at")
	s.run("executed", "--yes", "capture", "P-1", `"charge"`)
	s.run("executed", "--yes", "capture", "P-2", `"charge"`)
	await.Value(t, 1, func() int { return len(s.parked("pay")) })
	page, out := s.requireShown("", "1 parked event will be retried", "waiting for a retry")
	require.NotContains(t, page+out, label)
}
