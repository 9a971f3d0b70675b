package parking_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

// idAfter takes the event ID from a payload that begins with prefix.
func idAfter(prefix string) idempotency.Option {
	return idempotency.WithKey(func(msg *message.Message) (string, error) {
		if id, ok := strings.CutPrefix(string(msg.Payload), prefix); ok {
			return id, nil
		}
		return "", idempotency.ErrMissingKey
	})
}

// newShopWithoutID returns a shop that has parked one message, whose payload has the ID in an unknown form.
func newShopWithoutID(t *testing.T) (*shop, parking.Event) {
	t.Helper()
	s := newShop(t, parking.WithRetries(0))
	s.middleware = []idempotency.Option{idAfter("id=")}
	in := s.start(s.failing("", nil))
	in.ship.deliver(message.NewMessage("a1", []byte("ID:A")))
	in.stop()
	return s, s.awaitParked(parking.Stuck)[0]
}

func (s *shop) correct(e parking.Event, payload string) error {
	args := []string{"correct", "--yes", "--exact", "ship", "+" + strconv.FormatInt(e.ID, 10), "-"}
	return operator.Run(s.Context(), s.store, args, strings.NewReader(payload), io.Discard)
}

// commitAndStop runs an instance that stops between the commit of a retry and its ack, so that the event stays parked.
func (s *shop) commitAndStop() {
	s.Helper()
	s.outer = []message.HandlerMiddleware{func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			_, _ = next(msg)
			<-time.After(time.Second)
			return nil, context.Canceled
		}
	}}
	in := s.start(s.failing("", nil))
	s.awaitEffects("ship", "a1")
	in.stop()
	s.outer = nil
	await.True(s, func() bool { return !s.awaitParked(parking.Retrying)[0].IsRunning })
}

func TestMessageThatGetsItsIDLaterTakesEffectOnce(t *testing.T) {
	t.Parallel()
	for name, giveID := range map[string]func(*shop, parking.Event){
		"from a correction": func(s *shop, e parking.Event) { require.NoError(s, s.correct(e, "id=A")) },
		"from a release": func(s *shop, e parking.Event) {
			s.middleware = []idempotency.Option{idAfter("ID:")}
			s.retry(e)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s, e := newShopWithoutID(t)
				giveID(s, e)
				s.commitAndStop()

				require.ErrorContains(t, s.correct(e, "id=B"), "has already been processed")

				s.start(s.failing("", nil))
				s.awaitParked()
				s.awaitEffects("ship", "a1")
			})
		})
	}
}

func TestMessageWithoutIDHasNoEffectAfterItsDiscard(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, e := newShopWithoutID(t)
		require.NoError(t, s.correct(e, "id=A"))
		discarded := make(chan int64, 1)
		s.outer = []message.HandlerMiddleware{func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				n, _ := s.table.Discard(t.Context(), e.ID)
				defer func() { discarded <- n }()
				return next(msg)
			}
		}}

		s.start(s.failing("", nil))

		require.EqualValues(t, 1, await.Receive(t, discarded))
		s.awaitEffects("ship", "")
	})
}

func TestSecondCorrectionReplacesAnIDThatHadNoEffect(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, e := newShopWithoutID(t)
		require.NoError(t, s.correct(e, "id=typo"))
		began := time.Now()
		s.start(s.failing("a1", errBroken))
		require.Equal(t, "typo", s.awaitParked(parking.Stuck)[0].EventID)
		s.isFixed.Store(true)
		page := httptest.NewRecorder()
		handler := operator.WithCorrections(operator.Handler(s.store, func(*http.Request) (string, bool) { return "kari", true }))
		handler.ServeHTTP(page, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/?event=typo", nil))
		require.Contains(t, page.Body.String(), "do=correct")

		require.NoError(t, s.correct(e, "id=A"))

		await.True(t, func() bool {
			record, err := s.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "ship", EventID: "A"})
			return err == nil && record != nil
		})
		s.awaitEffects("ship", "a1")
		s.awaitParked()
		require.Less(t, time.Since(began), 10*time.Second, "each retry must find its row by the new ID, and leave no lease to expire")
	})
}

// A discard leaves a claim for the ID of the row. With the new ID, that claim would skip the replay of the event.
func TestConflictKeepsItsID(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(s.failing("", nil))
		in.ship.send("a1")
		in.ship.deliver(message.NewMessage("a1", []byte("id=B")))
		in.stop()
		s.retry(s.awaitParked(parking.Stuck)[0])
		s.middleware = []idempotency.Option{idAfter("id=")}

		s.start(s.failing("", nil))

		require.Equal(t, "a1", s.awaitParked(parking.Stuck)[0].EventID)
	})
}
