package availability_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
)

// useParking parks the events of one key for each kind of error, and does what an operator does with them.
func useParking(t *testing.T, store idempotency.Store) {
	t.Helper()
	ctx, quiet, errPaper := t.Context(), watermill.NopLogger{}, errors.New("out of paper")
	lot, err := parking.New(ctx, store, parking.WithBackoff(50*time.Millisecond, time.Second), parking.WithLogger(quiet))
	require.NoError(t, err)
	table, err := parking.TableOf(store)
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(quiet))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{CloseTimeout: await.Patience}, quiet)
	require.NoError(t, err)
	idem.Install(router)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, quiet)
	var attempts atomic.Int64
	errs := map[int64]error{1: idempotency.Permanent(errPaper), 2: errPaper, 3: idempotency.Unavailable(errPaper)}
	router.AddConsumerHandler("print", "orders", lot.Subscriber("print", broker), func(*message.Message) error { return errs[attempts.Add(1)] })
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()
	<-router.Running()
	defer func() { require.NoError(t, errors.Join(router.Close(), <-stopped)) }()
	awaitParked := func(want int64) {
		await.True(t, func() bool {
			stats, err := table.Stats(ctx)
			if err != nil {
				t.Error(err)
			}
			return len(stats) == 1 && stats[0].Events == want
		}, "%d events are parked", want)
	}

	payload := []byte("\x00\xff'\\")
	published := make(chan error, 1)
	go func() {
		published <- broker.Publish("orders", message.NewMessage("1", payload), message.NewMessage("2", nil), message.NewMessage("3", nil))
	}()
	awaitParked(3)
	require.NoError(t, <-published)
	events, err := table.List(ctx, parking.Query{Search: "print"})
	require.NoError(t, err)
	content, err := table.Content(ctx, events[0].ID, 100)
	require.NoError(t, err)
	require.Equal(t, payload, content.Payload)
	_, err = table.Discard(ctx, events[1].ID)
	require.NoError(t, err)
	groups, err := table.Groups(ctx, 1)
	require.NoError(t, err)
	_, err = table.RetryGroup(ctx, groups[0].Token)
	require.NoError(t, err)
	awaitParked(0)

	for _, e := range events {
		record, err := store.(idempotency.Operator).Lookup(ctx, availabilitytest.ClaimOf("print", e.EventID).Key)
		require.NoError(t, err)
		require.NotNil(t, record)
		require.Equal(t, e.EventID == "2", parking.IsDiscarded(record))
	}
}
