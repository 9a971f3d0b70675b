package pgstoretest

import (
	"crypto/rand"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// repeat delivers a processed event several times, and returns its last record.
func (s suite) repeat(t *testing.T, eventID string, times int) (record *idempotency.Record) {
	t.Helper()
	for range times {
		var err error
		_, record, err = s.Claim(t.Context(), claimOf(eventID))
		require.NoError(t, err)
		require.NotNil(t, record)
	}
	return record
}

func testReplay(t *testing.T, open Open) {
	w := &pgtest.Wire{}
	s := setup(t, open, w.Config(t, 1))
	process := func(subscriberID, eventID string) {
		key := idempotency.Key{SubscriberID: subscriberID, EventID: eventID}
		tx, record, err := s.Claim(t.Context(), idempotency.Claim{Key: key, Topic: "orders", Fingerprint: []byte{1, 2}})
		require.NoError(t, err)
		require.Nil(t, record)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{message.NewMessage("b", []byte("x")), message.NewMessage("a", nil)}))
	}
	process("shipping", "1")
	newEvent := w.Count(func() { process("shipping", rand.Text()) })

	first, replayed := s.repeat(t, "1", 1), s.repeat(t, "1", 10)

	require.Equal(t, first.Claim, replayed.Claim)
	require.Equal(t, first.ClaimedAt, replayed.ClaimedAt)
	require.Equal(t, []string{"b", "a"}, message.Messages(replayed.Produced).IDs())
	require.Equal(t, newEvent+1, w.Count(func() {
		process("billing", rand.Text())
		s.repeat(t, "1", 1)
	}), "a duplicate takes one round trip, whatever other subscribers get")

	s.execute(t, "delete from {schema}.idempotency_produced_message; delete from {schema}.idempotency_claim")
	process("shipping", "1")
	require.Equal(t, newEvent, w.Count(func() { process("shipping", rand.Text()) }), "the replay is over")
}
