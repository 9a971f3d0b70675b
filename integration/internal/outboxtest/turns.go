package outboxtest

import (
	"database/sql"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func testGoesOnBesideAFailingInstance(t *testing.T, db *sql.DB) {
	box, sick, log := Open(t, db), NewBroker(), &logtest.Log{}
	Publish(t, db, box, "1", "2")
	sick.Refuse = func(msg *message.Message) error {
		sick.Messages <- msg
		return errors.New("not connected")
	}
	ForwardWith(t, box, sick, log.Logger())
	sick.Next(t)

	stopHealthy := RequireForwarded(t, box, "1", "2")
	stopHealthy()
	log.Await(t, "stands by")

	// The healthy instance has stopped, so the other one tries again.
	Publish(t, db, box, "3")
	for sick.Next(t).UUID != "3" {
		continue
	}
}

// Deleting the oldest message looks like another instance's progress, but leaves the lease free for
// the failing instance to take.
func testFailingInstanceStandsBy(t *testing.T, d dbtest.Driver) {
	d.Simulate(t, func(t *testing.T) {
		store := d.Open(t)
		box := Open(t, store.Pool)
		Publish(t, store.Pool, box, Numbered("a", 10)...)
		sick := NewBroker()
		sick.Refuse = func(msg *message.Message) error {
			sick.Messages <- msg
			return errors.New("not connected")
		}
		Forward(t, box, sick)
		require.Equal(t, "a0", sick.Next(t).UUID)

		// The failing instance polls once a second, so it sees progress every time.
		for range 9 {
			<-time.After(700 * time.Millisecond)
			require.True(t, Discard(t, store, defaultTable, Head(t, store, defaultTable).Number))
		}

		require.Equal(t, "a9", sick.Next(t).UUID, "it tries again only when the progress stops")
	})
}

func testGoesOnBesideAHangingInstance(t *testing.T, db *sql.DB) {
	box, sick, log := Open(t, db), NewBroker(), &logtest.Log{}
	Publish(t, db, box, "1", "2", "3")
	sick.Refuse = func(msg *message.Message) error {
		if msg.UUID == "1" {
			return nil
		}
		sick.Messages <- msg
		<-msg.Context().Done()
		return msg.Context().Err()
	}
	ForwardWith(t, box, sick, log.Logger())
	require.Equal(t, []string{"1", "2"}, sick.UUIDs(t, 2))
	// The server's clock runs on while the other instance polls, so that starts shortly before the lease is given up.
	<-time.After(9 * time.Second)

	RequireForwarded(t, box, "2", "3")

	log.Await(t, "stands by")
}

// The slow instance would take the lease again in the moment in which it releases it.
func testGoesOnBesideASlowInstance(t *testing.T, db *sql.DB) {
	box, slow, healthy := Open(t, db), NewBroker(), NewBroker()
	Publish(t, db, box, "1", "2", "3", "4", "5")
	entered := make(chan *message.Message, 5)
	slow.Refuse = func(msg *message.Message) error {
		entered <- msg
		// The odd time keeps the release away from the polls of the healthy instance.
		<-time.After(4*time.Second + time.Millisecond)
		return nil
	}
	Forward(t, box, slow)
	await.Receive(t, entered)

	Forward(t, box, healthy)

	for healthy.Next(t).UUID != "5" {
		continue
	}
}

// The publisher succeeds after the instance has given up its turn.
func testWaitsForASlowPublisher(t *testing.T, db *sql.DB) {
	box, slow, log := Open(t, db), NewBroker(), &logtest.Log{}
	Publish(t, db, box, "1", "2")
	confirmed := make(chan struct{})
	confirm := sync.OnceFunc(func() { close(confirmed) })
	defer confirm()
	slow.Refuse = func(msg *message.Message) error {
		<-confirmed
		if msg.Context().Err() != nil {
			msg.UUID = "cancelled"
		}
		return nil
	}

	ForwardWith(t, box, slow, log.Logger())
	log.Await(t, "on every topic will be blocked")
	confirm()

	require.Equal(t, []string{"1", "2"}, slow.UUIDs(t, 2))
}
