package postgresql_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

func TestParkingTakesNoRoundTrip(t *testing.T) {
	t.Parallel()
	s := shoptest.Setup(t, goChannel)
	var wire pgtest.Wire
	config := s.Config(t, 1)
	config.ConnConfig.DialFunc = wire.Config(t, 1).ConnConfig.DialFunc
	pool := pgtest.Open(t, config)
	store := shoptest.NewPostgresStore(t, pool)
	lot, err := parking.New(t.Context(), store, parking.WithKey(func(msg *message.Message) string { return msg.UUID }),
		parking.WithBackoff(time.Hour, time.Hour), parking.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	const insert = "insert into effect values ('ship', $1)"
	orders := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, watermill.NopLogger{})
	i := s.NewInstance(t, store, idempotency.WithRetries(0))
	i.AddConsumerHandler("ship", "orders", lot.Subscriber("ship", orders), func(msg *message.Message) error {
		if strings.HasPrefix(msg.UUID, "broken") {
			return shoptest.ErrPaper
		}
		_, err := store.DB().Exec(msg.Context(), insert, msg.UUID)
		return err
	})
	i.Start(t)
	send := func(eventID string) error { return orders.Publish("orders", shoptest.NewOrder(eventID)) }
	plain := func(eventID string) error {
		return pgx.BeginFunc(t.Context(), pool, func(tx pgx.Tx) error {
			_, err := tx.Exec(t.Context(), insert, eventID)
			return err
		})
	}
	for _, id := range shoptest.EventIDs(10) {
		require.NoError(t, send("broken "+id))
	}
	require.Equal(t, 10, s.Count(t, "select count(*) from idempotency_parked"))

	// The search for due events uses the same wire, and may fall into a count.
	fewest := func(handle func(eventID string) error) int {
		trips := math.MaxInt
		for range 5 {
			trips = min(trips, wire.Count(func() { require.NoError(t, handle(watermill.NewUUID())) }))
		}
		return trips
	}

	require.Equal(t, 3, fewest(plain))
	require.Equal(t, 3, fewest(send))
}
