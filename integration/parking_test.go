package integration_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

func testParking(t *testing.T, s *shop) {
	t.Helper()
	testRepair(t, s, func(p plan) *instance { return s.start(t, p) }, newOrder, "create-label", "note-label")
}

func TestParkingWithCQRS(t *testing.T) {
	t.Parallel()
	s := setup(t, rabbitMQ)
	testRepair(t, s, func(p plan) *instance { return startCQRS(t, s, p) }, newOrderPlaced, "create-label", "notify")
}

// testRepair breaks the payments of two orders, while all other orders go on. After a deployment, a person retries one payment and
// discards the other.
func testRepair(t *testing.T, s *shop, start func(p plan) *instance, event func(name string) *message.Message, handlers ...string) {
	t.Helper()
	require.NoError(t, parking.Migrate(t.Context(), s.store))
	table, err := parking.TableOf(s.store)
	require.NoError(t, err)
	list := func() []parking.Event {
		events, err := table.List(t.Context(), parking.Query{})
		require.NoError(t, err)
		return events
	}
	states := func() (states []parking.State) {
		for _, e := range list() {
			states = append(states, e.State)
		}
		return states
	}
	send := func(names ...string) {
		for _, name := range names {
			msg := event(name)
			msg.UUID = name
			s.publish(t, s.Orders, msg)
		}
	}
	broken := start(plan{
		lot: s.newLot(t), options: []idempotency.Option{idempotency.WithRetries(0)},
		handle: func(_ context.Context, name string, _ int) error {
			if strings.HasSuffix(name, "paid") {
				return errPaper
			}
			return nil
		},
	})

	// Not all brokers keep the order, so each event arrives before the next one is sent.
	send("A placed")
	await(t, "A placed", func() string { return s.history(t, "A") })
	for n, name := range []string{"A paid", "A refunded", "B paid", "B refunded"} {
		send(name)
		await(t, n+1, func() int { return len(list()) })
	}
	send("A paid", "C placed", "D placed")
	await(t, 3*len(handlers), func() int { return len(s.effects(t)) })
	await(t, []parking.State{parking.Stuck, parking.Behind, parking.Stuck, parking.Behind}, states)
	await(t, 0, func() int { return s.unacked(t, s.Orders) + s.unacked(t, s.Labels) })
	broken.stop(t)

	repaired := start(plan{lot: s.newLot(t)})
	_, err = table.Retry(t.Context(), list()[0].ID)
	require.NoError(t, err)
	await(t, []parking.State{parking.Stuck, parking.Behind}, states)
	require.Equal(t, "A placed, A paid, A refunded", s.history(t, "A"))
	require.Empty(t, s.history(t, "B"))

	_, err = table.Discard(t.Context(), list()[0].ID)
	require.NoError(t, err)
	send("B paid", "B closed")
	await(t, "B refunded, B closed", func() string { return s.history(t, "B") })
	await(t, nil, states)
	s.requireOnce(t, repaired, handlers, []string{"A placed", "A paid", "A refunded", "B refunded", "B closed", "C placed", "D placed"})
	require.Empty(t, s.deadLetters(t))
}

// newLot returns a lot whose key is the first letter of the event ID.
func (s *shop) newLot(t *testing.T) *parking.Lot {
	t.Helper()
	lot, err := parking.New(t.Context(), s.store, parking.WithKey(func(msg *message.Message) string { return msg.UUID[:1] }),
		parking.WithRetries(1), parking.WithBackoff(100*time.Millisecond, time.Second), parking.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	return lot
}

// history returns the events of a key in the order of their effects.
func (s *shop) history(t *testing.T, key string) (events string) {
	t.Helper()
	require.NoError(t, s.direct.QueryRow(t.Context(), `select coalesce(string_agg(event_id, ', ' order by number), '')
		from effect where handler = 'create-label' and starts_with(event_id, $1)`, key).Scan(&events))
	return events
}
