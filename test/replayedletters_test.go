package idempotency_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

var keepForADay = idempotency.WithRetention(24 * time.Hour)

// deadLetterOf returns an event as a PoisonQueue would have left it.
func deadLetterOf(eventID, handler, topic string) *message.Message {
	msg := order(eventID)
	msg.Metadata.Set(middleware.PoisonedHandlerKey, handler)
	msg.Metadata.Set(middleware.PoisonedTopicKey, topic)
	msg.Metadata.Set(middleware.ReasonForPoisonedKey, errPaper.Error())
	return msg
}

// serveOrders runs the named handlers on the topic "orders", and returns their router and dead letters.
func (b *bundle) serveOrders(t *testing.T, names ...string) (*router, *topic) {
	t.Helper()
	r := newRouter(t)
	dead, poison := poisonQueue(t)
	r.AddMiddleware(poison)
	b.Install(r.Router)
	for _, name := range names {
		r.addConsumer(name, "orders", createLabel)
	}
	r.start(t)
	return r, dead
}

// ranIn returns the subscriber IDs that have processed an event.
func (b *bundle) ranIn() (ids []string) {
	for _, result := range b.observed() {
		if result.Outcome == idempotency.Processed {
			ids = append(ids, result.Key.SubscriberID)
		}
	}
	return ids
}

func TestDeadLetterWithoutClaims(t *testing.T) {
	t.Parallel()
	horizon := idempotency.WithReplayHorizon(time.Hour, func(*message.Message, string) (time.Time, error) { return time.Now(), nil })
	renamed := idempotency.WithSubscriberIDs(map[string]string{"ship": "shop.send"})

	for name, test := range map[string]struct {
		options         []idempotency.Option
		failedIn, topic string
		want            []string
	}{
		"one handler failed":       {[]idempotency.Option{keepForADay}, "ship", "orders", []string{"shop.ship"}},
		"renamed since":            {[]idempotency.Option{keepForADay, renamed}, "send", "orders", []string{"shop.send"}},
		"failed after the rename":  {[]idempotency.Option{keepForADay, renamed}, "ship", "orders", []string{"shop.send"}},
		"another service's":        {[]idempotency.Option{keepForADay}, "mail", "orders", nil},
		"failed on another topic":  {[]idempotency.Option{keepForADay}, "ship", "carts", []string{"shop.credit", "shop.ship"}},
		"no handler named":         {[]idempotency.Option{keepForADay}, "", "orders", []string{"shop.credit", "shop.ship"}},
		"claims never expire":      {nil, "ship", "orders", []string{"shop.credit", "shop.ship"}},
		"younger than the horizon": {[]idempotency.Option{keepForADay, horizon}, "ship", "orders", []string{"shop.credit", "shop.ship"}},
	} {
		inBubble(t, name, func(t *testing.T) {
			b := setup(t, append(test.options, idempotency.WithSubscriberPrefix("shop."))...)
			r, dead := b.serveOrders(t, "credit", "ship")

			r.publish(t, "orders", deadLetterOf("1", test.failedIn, test.topic))
			wait(time.Minute)

			require.ElementsMatch(t, test.want, b.ranIn())
			require.Len(t, dead.uuids(), 2-len(test.want), "a handler that doesn't run keeps the event")
		})
	}
}

func TestRefusedDeadLetterStaysRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		eventID := strings.Repeat("1", idempotency.MaxEventIDLength) // It makes the error too long.
		b := setup(t, keepForADay)
		r, dead := b.serveOrders(t, "credit")
		r.publish(t, "orders", deadLetterOf(eventID, "ship", "orders"))
		wait(time.Minute)
		require.Equal(t, []string{"credit"}, dead.metadata(middleware.PoisonedHandlerKey))
		require.ErrorIs(t, b.observed()[0].Err, idempotency.ErrTooOld)

		r.publish(t, "orders", dead.messages[0].Copy())
		wait(time.Minute)
		require.Empty(t, b.ranIn())

		// If the handler failed too, its own dead letter goes through, and the refused one is then a duplicate.
		r.publish(t, "orders", deadLetterOf(eventID, "credit", "orders"), dead.messages[1].Copy())
		wait(time.Minute)
		require.Equal(t, []idempotency.Outcome{idempotency.Refused, idempotency.Refused, idempotency.Processed, idempotency.Duplicate}, b.outcomes())
	})
}

func TestEventThatCopiesADeadLettersMetadataIsProcessed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b, r := setup(t, keepForADay), newRouter(t)
		_, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		r.addConsumer("credit", "orders", createLabel)
		r.AddHandler("ship", "orders", r.channel, "orders", r.channel, func(msg *message.Message) ([]*message.Message, error) {
			if msg.Metadata.Get(idempotency.EventIDMetadata) != "placed" {
				return nil, nil
			}
			shipped := message.NewMessage("2", nil)
			shipped.Metadata = msg.Copy().Metadata
			shipped.Metadata.Set(idempotency.EventIDMetadata, "shipped")
			return []*message.Message{shipped}, nil
		})
		r.start(t)

		r.publish(t, "orders", deadLetterOf("placed", "ship", "orders"))
		wait(time.Minute)

		require.Equal(t, []string{"label for shipped"}, b.store.Effects())
	})
}

func TestOtherHandlersDeadLetterIsLeftOutOfABatch(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := setupBatching(t, keepForADay)

		msgs := b.together(order("a"), deadLetterOf("b", "ship", "orders"), deadLetterOf("c", "count", "orders"))

		require.Equal(t, []string{"lone", "a c"}, b.called())
		require.Equal(t, "ack nack ack", replies(msgs))
	})
}

func TestBatchHandlerCannotCopyADeadLettersTopic(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := newBatching(t)
		seen := make(chan string, 3)
		b.then = func(msgs []*message.Message) error {
			for _, msg := range msgs {
				seen <- msg.Metadata.Get(middleware.PoisonedTopicKey)
			}
			return nil
		}
		b.middleware(t, b.store, keepForADay).Install(b.Router)
		b.add("count")
		b.start(t)

		b.together(order("a"), deadLetterOf("b", "count", "orders"))

		require.Equal(t, []string{"lone", "a b"}, b.called())
		require.Empty(t, <-seen+<-seen+<-seen)
	})
}
