package handlertest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// reminder returns a delayed message whose UUID and due time are different in every run.
func reminder(ctx context.Context, payload string) *message.Message {
	msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(payload))
	delay.Message(msg, delay.For(time.Hour+rand.N(24*time.Hour)))
	return msg
}

func (h habits) delay(t *testing.T) {
	h.try(t, "published", func(a App) habit {
		publisher := a.publisher(a.Broker, outbox.WithDelays())
		publisher.Start(a.Context(), nil)
		return func(ctx context.Context) error { return publisher.Publish("reminders", reminder(ctx, "")) }
	})

	h.try(t, "doubled by a retry", func(a App) habit {
		publisher := a.publisher(a.Broker, outbox.WithDelays(), outbox.WithName("outbox_delayed"))
		var pending []*message.Message
		return func(ctx context.Context) error {
			pending = append(pending, reminder(ctx, ""))
			for _, msg := range pending {
				msg.SetContext(ctx)
			}
			return publisher.Publish("reminders", pending...)
		}
	}, `published to topics ["reminders" "reminders"] instead of ["reminders"]`)

	h.try(t, "after the commit", func(a App) habit {
		publisher := a.publisher(a.Broker, outbox.WithDelays())
		return func(ctx context.Context) error {
			return idempotency.AfterCommit(ctx, func(ctx context.Context) error {
				return publisher.Publish("reminders", reminder(ctx, ""))
			})
		}
	}, `published to topics [] instead of ["reminders"]`)

	h.delayWithoutContext(t)
	t.Run("returned", h.returnedDelay)
	t.Run("in a batch", h.delayInBatch)
	t.Run("due during the next event", h.delayDueDuringNextEvent)
	t.Run("moved during a snapshot", h.delayMovedDuringSnapshot)
}

func (h habits) delayWithoutContext(t *testing.T) {
	forgetContext := func(a App) habit {
		publisher := a.publisher(a.Broker, outbox.WithDelays(), outbox.WithName("mail"))
		return func(context.Context) error {
			// The fixed UUID makes a second copy look like a harmless duplicate.
			msg := message.NewMessage("R-1", nil)
			delay.Message(msg, delay.For(time.Hour))
			return publisher.Publish("reminders", msg)
		}
	}
	h.try(t, "without the context", forgetContext, NotProcessed, "needs the handler's context")

	// On SQLite, a goroutine's message can't escape, because the handler holds the only write lock.
	if h.isSQLite() {
		return
	}

	// The outbox can't tell that a goroutine belongs to a handler, so it accepts the message.
	h.try(t, "without the context in a goroutine", func(a App) habit {
		publish := forgetContext(a)
		return func(ctx context.Context) error {
			result := make(chan error)
			go func() { result <- publish(ctx) }()
			return <-result
		}
	}, "stored outside the event's transaction", "set the handler's context on the message")
}

func (h habits) returnedDelay(t *testing.T) {
	t.Parallel()
	find := func(payload func(attempt int64) string) string {
		return Find(t, h.server, h.start(func(a App) *message.Router {
			var attempts atomic.Int64
			handle := func(msg *message.Message) ([]*message.Message, error) {
				returned := reminder(msg.Context(), payload(attempts.Add(1)))
				return []*message.Message{returned}, a.write(msg.Context(), addVisit)
			}

			a.Topic = "orders"
			router := a.Handle(a.Store, func(*message.Message) error { return nil })
			router.AddHandler("remind", a.Topic, a.Broker, "reminders", a.publisher(a.Broker, outbox.WithDelays()), handle)
			return router
		}), OrderPlaced("O-104"))
	}

	RequireParts(t, find(func(int64) string { return "O-104" }))
	RequireParts(t, find(func(attempt int64) string { return fmt.Sprint("R-", attempt) }), `+ topic:reminders: "R-2"`)
}

// In delayInBatch, the delayed messages are the handler's only work.
func (h habits) delayInBatch(t *testing.T) {
	t.Parallel()
	find := func(source func(i int) int) string {
		return Find(t, h.server, h.start(func(a App) *message.Router {
			publisher := a.publisher(a.Broker, outbox.WithDelays())
			return a.Handle(a.Store, func(msgs []*message.Message) error {
				var reminders []*message.Message
				for i, msg := range msgs {
					reminders = append(reminders, reminder(msg.Context(), string(msgs[source(i)].Payload)))
				}
				return publisher.Publish("reminders", reminders...)
			})
		}), Sold("A", "B")...)
	}

	RequireParts(t, find(func(i int) int { return i }))
	RequireParts(t, find(func(int) int { return 0 }), PairDiffers, `- topic:reminders: "B"`)
}

// In the baseline, the first event's message goes out while the second event is being processed. In
// every other run, it stays in its table.
func (h habits) delayDueDuringNextEvent(t *testing.T) {
	t.Parallel()
	starts := 0

	log := Log(t, h.server, h.start(func(a App) *message.Router {
		starts++
		isBaseline := starts == 2
		publisher := a.publisher(a.Broker, outbox.WithDelays())

		forwardBefore := func(msg *message.Message) {
			if isBaseline && OrderID(msg) == "O-105" {
				publisher.Start(a.Context(), nil)
				a.forwardDelayed()
			}
		}
		router := a.Handle(a.Store, func(msg *message.Message) error {
			if !h.isSQLite() {
				forwardBefore(msg)
			}
			return publisher.Publish("reminders", reminder(msg.Context(), OrderID(msg)))
		})

		// On SQLite, the forwarder can't write while the event's transaction is open.
		if h.isSQLite() {
			router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					forwardBefore(msg)
					return next(msg)
				}
			})
		}
		return router
	}), OrderPlaced("O-104"), OrderPlaced("O-105"))

	require.NotContains(t, log, "fewer statements", "the forwarder's statements were taken for the handler's")
	require.NotContains(t, log, "not compared")
}

// forwardDelayed makes the delayed messages due, and waits until they've been forwarded.
func (a App) forwardDelayed() {
	_, err := a.SQL.ExecContext(a.Context(), "update idempotency_outbox_delayed set due_at = '2020-01-01'")
	require.NoError(a, err)

	require.Eventually(a, func() bool {
		var n int
		err := a.SQL.QueryRowContext(a.Context(), "select count(*) from idempotency_outbox_delayed").Scan(&n)
		return err == nil && n == 0
	}, time.Minute, 10*time.Millisecond)
	a.awaitEmptyOutbox()
}
