package idempotencytest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// PostgreSQL is the oracle for what a MemStore parks, publishes and refuses.
func TestMemStoreBehavesLikeADatabase(t *testing.T) {
	t.Parallel()

	play := func(store idempotency.Store) (published, parked []string) {
		s := newShop(t, store)

		handle := func(msg *message.Message) error {
			ctx := msg.Context()
			_ = s.publisher.Publish("labels", outgoing(ctx, msg.UUID))

			// The handler swallows these refusals, and has to fail all the same.
			bad := outgoing(ctx, "bad")
			switch string(msg.Payload) {
			case "fail":
				return errBroken
			case "poison":
				return idempotency.Permanent(errBroken)
			case "no context":
				bad.SetContext(t.Context())
			case "delay":
				delay.Message(bad, delay.For(time.Hour))
			case "binary":
				bad.Metadata.Set("signature", "\xff")
			default:
				return nil
			}
			bad.UUID = "bad"
			_ = s.publisher.Publish("labels", bad)
			return nil
		}
		slowly := parking.WithBackoff(time.Hour, time.Hour)
		s.router.AddConsumerHandler("ordered", "orders", parking.Wrap(s, slowly), handle)
		s.router.AddConsumerHandler("unordered", "returns", parking.Wrap(s, slowly, parking.WithoutOrder()), handle)
		idempotency.AddOrderedBatchHandler(s.router, "batch", "stats", parking.Wrap(s, slowly), func(msgs []*message.Message) error {
			return handle(msgs[0])
		})
		s.Start(s.router)

		for _, topic := range []string{"orders", "returns", "stats"} {
			s.Deliver(topic,
				order("A1", ""), order("A1", ""), order("A1", "conflict"), order("A1", "conflict"), order("A2", ""),
				order("B1", "poison"), order("B1", "poison"), order("B1", "other"), order("B2", ""), order("B2", ""),
				order("C1", "fail"), order("C2", ""),
				message.NewMessage("", nil), message.NewMessage("no key", nil),
				order("D1", "no context"), order("E1", "delay"), order("F1", "binary"),
			)
		}

		for _, msg := range s.Published("labels") {
			published = append(published, fmt.Sprint(string(msg.Payload), msg.Metadata))
		}
		for _, e := range idempotencytest.Parked(t, store) {
			reason, _, _ := strings.Cut(e.Error, "processed at") // A timestamp follows.
			parked = append(parked, fmt.Sprintln(e.Name, e.EventID, e.Topic, e.State, e.IsAside, e.Attempts, e.Behind, reason))
		}
		return published, parked
	}

	wantPublished, wantParked := play(openDatabase(t))

	published, parked := play(idempotencytest.NewMemStore())

	require.Equal(t, wantPublished, published)
	require.Equal(t, wantParked, parked)
	require.Len(t, published, 11)
	require.Len(t, parked, 28)
}

func TestMemStoreRetriesParkedEventsInOrder(t *testing.T) {
	t.Parallel()
	for _, failure := range []error{errBroken, idempotency.Unavailable(errBroken)} {
		synctest.Test(t, func(t *testing.T) {
			store := idempotencytest.NewMemStore()
			s := newShop(t, store)
			fixedAt := time.Now().Add(time.Minute)
			s.router.AddConsumerHandler("label", "orders", parking.Wrap(s), func(msg *message.Message) error {
				if msg.UUID == "A1" && time.Now().Before(fixedAt) {
					return failure
				}
				return s.publisher.Publish("labels", outgoing(msg.Context(), msg.UUID))
			})
			s.Start(s.router)

			s.Deliver("orders", order("A1", ""), order("A2", ""), order("A3", ""), order("B1", ""))
			require.Len(t, idempotencytest.Parked(t, store), 3)

			<-time.After(5 * time.Minute)
			s.Wait()

			require.Equal(t, []string{"B1", "A1", "A2", "A3"}, payloads(s.Published("labels")))
			require.Empty(t, idempotencytest.Parked(t, store))
		})
	}
}

func TestMemStoreRunsOutOfParkedRetries(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		s.router.AddConsumerHandler("label", "orders", parking.Wrap(s, parking.WithRetries(2)), func(*message.Message) error {
			return errBroken
		})
		s.Start(s.router)

		s.Deliver("orders", order("A1", ""))
		<-time.After(time.Minute)

		event := idempotencytest.Parked(t, store)[0]
		require.Equal(t, parking.Stuck, event.State)
		require.Equal(t, 3, event.Attempts)
	})
}

func TestMemStoreCommitsMessagesWithTheClaim(t *testing.T) {
	t.Parallel()
	for _, commitErr := range []error{idempotency.ErrRolledBack, errors.New("unexpected EOF")} {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error {
			return s.publisher.Publish("labels", outgoing(msg.Context(), "1"), outgoing(msg.Context(), "2"))
		})
		s.Start(s.router)
		store.FailCommit(commitErr)

		s.Deliver("orders", order("A1", ""))

		require.Equal(t, []string{"1", "2"}, payloads(s.Published("labels")), commitErr)
	}
}

func TestMemStoreHoldsDelayedMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newShop(t, idempotencytest.NewMemStore(), outbox.WithDelays())
		remind := func(ctx context.Context, after time.Duration) *message.Message {
			return outgoing(delay.WithContext(ctx, delay.For(after)), after.String())
		}
		s.router.AddHandler("remind", "orders", s, "reminders", s.publisher, func(msg *message.Message) ([]*message.Message, error) {
			returned := remind(msg.Context(), time.Hour)
			return []*message.Message{returned}, s.publisher.Publish("reminders", remind(msg.Context(), 2*time.Hour))
		})
		s.Start(s.router)

		s.Deliver("orders", order("A1", ""))
		<-time.After(59 * time.Minute)
		s.Wait()
		require.Empty(t, s.Published("reminders"))

		<-time.After(2 * time.Hour)
		s.Wait()
		require.Equal(t, []string{"1h0m0s", "2h0m0s"}, payloads(s.Published("reminders")))
	})
}

func TestMemStoreKeepsARejectedMessageAndItsOrderingKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := idempotencytest.NewMemStore()
		s := newShop(t, store)
		flaky := &flakyBroker{Publisher: s.Broker}
		flaky.isDown.Store(true)

		_, err := outbox.Open(t.Context(), s.idem, flaky)
		require.ErrorContains(t, err, "would be forwarded to two publishers")
		publisher, err := outbox.Open(t.Context(), s.idem, flaky, outbox.WithName("labels"))
		require.NoError(t, err)
		s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error {
			return publisher.Publish("labels", outgoing(msg.Context(), msg.UUID))
		})
		s.Start(s.router)

		require.NoError(t, s.Publish("orders", order("A1", ""), order("A2", ""), order("B1", "")))
		synctest.Wait()
		require.Equal(t, []string{"B1"}, payloads(s.Published("labels")))

		flaky.isDown.Store(false)
		s.Wait()
		require.Equal(t, []string{"B1", "A1", "A2"}, payloads(s.Published("labels")))
	})
}

func TestMemStorePublishesFromOutsideAHandler(t *testing.T) {
	t.Parallel()
	s := newShop(t, idempotencytest.NewMemStore())
	var late context.Context
	s.router.AddConsumerHandler("label", "orders", s, func(msg *message.Message) error {
		late = msg.Context() //nolint:fatcontext // A goroutine would keep it like this.
		return nil
	})
	s.Start(s.router)

	require.NoError(t, s.publisher.Publish("orders", outgoing(outbox.InTx(t.Context(), "a fake transaction"), "")))
	s.Wait()
	require.NoError(t, s.publisher.Publish("labels", outgoing(late, "late")))
	s.Wait()

	require.Equal(t, []string{"late"}, payloads(s.Published("labels")))
}
