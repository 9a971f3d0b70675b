package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

var errTooLarge = errors.New("message was too large")

// The messages that a handler returned are published, whatever happens to the publisher or the instance.
func TestPublishing(t *testing.T) {
	t.Parallel()

	// start runs a handler that returns the label of each event.
	start := func(t *testing.T, b *bundle, labels message.Publisher) (r *router, dead *topic) {
		t.Helper()
		r = newRouter(t)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		r.AddHandler("create-label", "orders", r.channel, "labels", labels, createLabelFor)
		r.start(t)
		return r, dead
	}
	unpublished := func(t *testing.T, b *bundle) int {
		t.Helper()
		events, err := b.store.Unpublished(t.Context(), "create-label", 0, 1000)
		require.NoError(t, err)
		return len(events)
	}

	inBubble(t, "IsRetriedUntilThePublisherRecovers", func(t *testing.T) {
		b := setup(t)
		recovery := time.Now().Add(10 * time.Minute)
		labels := &topic{publish: func(*message.Message) error {
			if time.Now().Before(recovery) {
				return errDown
			}
			return nil
		}}
		r, dead := start(t, b, labels)

		for i := range 10 {
			r.publish(t, "orders", order(fmt.Sprint(i)))
		}
		wait(11 * time.Minute)

		require.Len(t, labels.uuids(), 10)
		require.Len(t, b.observed(), 10, "one delivery each")
		require.Empty(t, dead.uuids())
		require.Equal(t, []string{"error: messages wait for a publisher: database is down", "info: no message waits for a publisher any longer"}, b.logs.All())
		require.Zero(t, unpublished(t, b))
	})

	inBubble(t, "IsNotRepeatedForADuplicateMeanwhile", func(t *testing.T) {
		b := setup(t)
		labels := &topic{publish: func(*message.Message) error {
			time.Sleep(time.Minute) //nolint:forbidigo // in synctest's time
			return nil
		}}
		r, _ := start(t, b, labels)

		for range 3 {
			r.publish(t, "orders", order("1"))
		}
		wait(5 * time.Minute)

		require.Len(t, labels.uuids(), 1)
		require.Len(t, b.observed(), 3)
	})

	inBubble(t, "EndsAfterFifteenMinutesSoThatTheEventIsDeadLettered", func(t *testing.T) {
		b := setup(t)
		labels := &topic{publish: func(*message.Message) error { return errTooLarge }}
		r, dead := start(t, b, labels)

		r.publish(t, "orders", order("1"))
		wait(14 * time.Minute)
		require.Empty(t, dead.uuids())
		wait(2 * time.Minute)

		require.Equal(t, []string{"uuid of 1"}, dead.uuids())
		require.Contains(t, dead.messages[0].Metadata["reason_poisoned"], "produced messages cannot be published: message was too large; the messages are still in the database")
		require.Equal(t, 1, unpublished(t, b))
		labels.publish = nil
		r.publish(t, "orders", order("2"))
		require.Contains(t, labels.uuids(), "label 2")
	})

	inBubble(t, "TakesNoLongerWithSeveralMiddlewares", func(t *testing.T) {
		r := newRouter(t)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		for _, name := range []string{"a", "b", "c", "d"} {
			b := setup(t)
			b.Install(r.Router, name)
			b.Install(r.Router, name)
			r.AddHandler(name, name, r.channel, "labels", &topic{publish: func(*message.Message) error { return errTooLarge }}, returning(label("1")))
		}
		r.start(t)

		r.publish(t, "a", order("1"))
		wait(16 * time.Minute)

		require.Len(t, dead.uuids(), 1)
	})

	inBubble(t, "EndsAtOnceIfTheHandlerHasNoPublisherAnyMore", func(t *testing.T) {
		b, r := setup(t, subscriber), newRouter(t)
		_, err := b.Middleware.Middleware(returning(label("1")))(order("1")) // an earlier release, which crashed
		require.NoError(t, err)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		r.addConsumer("create-label", "orders", createLabel)
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Len(t, dead.uuids(), 1)
		require.Contains(t, dead.messages[0].Metadata["reason_poisoned"], "the handler no longer has a publisher")
		require.Len(t, b.stored(t), 1)
	})

	inBubble(t, "NeedsAPublisher", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		began := time.Now()
		r.AddHandler("create-label", "orders", r.channel, "", nil, writeThen(func(*message.Message) ([]*message.Message, error) {
			if time.Since(began) > 5*time.Second {
				return nil, nil // or the router could not close
			}
			return []*message.Message{label("1")}, nil
		}))
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(4 * time.Second)
		require.Empty(t, b.store.Effects())
		require.Contains(t, b.logs.All()[0], `handler "create-label" returned messages but has no publisher; register the handler with router.AddHandler`)

		wait(time.Minute)
		require.Len(t, b.store.Effects(), 1)
	})

	inBubble(t, "NeedsNoTopic", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		labels := &topic{} // it may choose the topic by metadata
		r.AddHandler("create-label", "orders", r.channel, "", labels, returning(label("1")))
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Equal(t, []string{"1"}, labels.uuids())
	})

	inBubble(t, "NeedsANewEventIDOnTheOwnTopic", func(t *testing.T) {
		b, r := setup(t, idempotency.WithRetries(0)), newRouter(t)
		dead, poison := poisonQueue(t)
		r.AddMiddleware(poison)
		b.Install(r.Router)
		r.AddHandler("requeue", "orders", r.channel, "orders", r.channel, message.PassthroughHandler)
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Len(t, dead.uuids(), 1)
		require.Contains(t, dead.messages[0].Metadata["reason_poisoned"], "the handler published its own event ID to its own topic")

		r.publish(t, "orders", order("1"))
		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Conflict, idempotency.Duplicate}, b.outcomes())
	})

	inBubble(t, "RelaysToATopicOfTheSameName", func(t *testing.T) {
		// The other broker's consumer has the same subscriber ID, in another database.
		relay, consumer, near, far := setup(t), setup(t), newRouter(t), newRouter(t)
		relay.Install(near.Router)
		consumer.Install(far.Router)
		near.AddMiddleware(onReturn(func(event *message.Message, returned []*message.Message) []*message.Message {
			require.Equal(t, order("1").Metadata, event.Metadata, "the consumed message isn't marked")
			return returned
		}))
		out := &topic{}
		near.AddHandler("orders", "orders", near.channel, "orders", out, message.PassthroughHandler)
		far.addConsumer("orders", "orders", createLabel)
		near.start(t)
		far.start(t)

		near.publish(t, "orders", order("1"), order("1"))
		require.Len(t, out.uuids(), 1)
		far.publish(t, "orders", out.messages[0].Copy(), out.messages[0].Copy())

		want := []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate}
		require.Equal(t, want, relay.outcomes())
		require.Equal(t, want, consumer.outcomes())
	})

	// The first message of this instance takes longer than the broker waits.
	inBubble(t, "IsFinishedByTheNextMessageInTime", func(t *testing.T) {
		b := setup(t)
		tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{SubscriberID: "create-label", EventID: "old", Topic: "orders"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{label("left behind")}))
		wait(20 * time.Minute)
		slow, next, labels, r := order("slow"), order("next"), &topic{}, newRouter(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		slow.SetContext(ctx)
		b.Install(r.Router)
		r.AddHandler("create-label", "orders", broker{slow, next}, "labels", labels, func(msg *message.Message) ([]*message.Message, error) {
			if msg.UUID == next.UUID {
				<-time.After(time.Second) // it is published after the other one
			}
			<-time.After(2 * time.Second)
			return []*message.Message{label("of " + msg.UUID)}, nil
		})

		r.start(t)
		wait(10 * time.Second)

		require.Contains(t, labels.uuids(), "left behind")
	})

	inBubble(t, "IsFinishedByAnotherInstance", func(t *testing.T) {
		b := setup(t)
		leaveBehind := func(eventID, topic string) {
			key := idempotency.Key{SubscriberID: "create-label", EventID: eventID}
			tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{Key: key, Topic: topic})
			require.NoError(t, err)
			require.NoError(t, tx.Commit(t.Context(), []*message.Message{label("label " + eventID)}))
		}
		for i := range 250 {
			leaveBehind(fmt.Sprint("old ", i), "orders")
		}
		leaveBehind("bad", "orders")
		leaveBehind("worse", "orders")
		leaveBehind("late", "orders")
		leaveBehind("of a topic with a new name", "orders-v1")
		leaveBehind("of another handler", "orders-retry")
		wait(20 * time.Minute)
		leaveBehind("young", "orders") // its own instance may be about to publish it

		isRepaired := false
		labels := &topic{publish: func(msg *message.Message) error {
			switch msg.UUID {
			case "label late":
				if !isRepaired {
					isRepaired = true
					return errDown
				}
			case "label bad":
				return errTooLarge
			case "label worse":
				panic("boom")
			}
			return nil
		}}
		r := newRouter(t)
		b.Install(r.Router)
		r.AddHandler("create-label", "orders", r.channel, "labels", labels, createLabelFor)
		r.AddHandler("retry", "orders-retry", r.channel, "labels", &topic{}, createLabelFor)
		r.start(t)
		for i := range 5 {
			r.publish(t, "orders", order(fmt.Sprint("new ", i)))
			wait(time.Minute)
		}

		require.Len(t, labels.uuids(), 257)
		require.Contains(t, labels.uuids(), "label of a topic with a new name")
		require.Contains(t, labels.uuids(), "label old 249")
		require.Contains(t, labels.uuids(), "label late", "what fails is tried again")
		require.Equal(t, 4, unpublished(t, b))
		require.Len(t, b.logs.All(), 2, "what cannot be published is logged once")
	})

	inBubble(t, "StoresTheTopic", func(t *testing.T) {
		b := setup(t)
		labels := &topic{publish: func(msg *message.Message) error {
			record, err := b.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "create-label", EventID: "1"})
			require.NoError(t, err)
			require.Equal(t, message.Metadata{"idempotency_topic": "labels"}, record.Produced[0].Metadata)
			require.Empty(t, msg.Metadata)
			return nil
		}}
		r, _ := start(t, b, labels)

		r.publish(t, "orders", order("1"))

		require.Len(t, labels.uuids(), 1)
	})

	inBubble(t, "IsFinishedByAHandlerWithANewName", func(t *testing.T) {
		b := setup(t)
		for _, topic := range []string{"labels", "invoices"} {
			tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{SubscriberID: "create-" + topic, EventID: "1", Topic: "orders"})
			require.NoError(t, err)
			left := label("label 1")
			left.Metadata.Set("idempotency_topic", topic)
			require.NoError(t, tx.Commit(t.Context(), []*message.Message{left}))
		}
		wait(time.Hour)
		renamed, err := idempotency.New(b.store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()))
		require.NoError(t, err)
		r, labels := newRouter(t), &topic{}
		renamed.Install(r.Router)
		r.AddHandler("print-labels", "orders", r.channel, "labels", labels, createLabelFor)
		r.start(t)
		for i := range 3 {
			r.publish(t, "orders", order(fmt.Sprint("new ", i)))
			wait(time.Minute)
		}

		require.ElementsMatch(t, []string{"label 1", "label new 0", "label new 1", "label new 2"}, labels.uuids())
		require.Empty(t, labels.messages[1].Metadata)
		var orphans []string
		for _, line := range b.logs.All() {
			if strings.Contains(line, "left behind") {
				orphans = append(orphans, line)
			}
		}
		require.Len(t, orphans, 1)
		require.Contains(t, orphans[0], `event "create-invoices/1": no handler in this process`)
	})

	// left returns what a handler publishes after an instance has died that left a message behind.
	left := func(t *testing.T, from idempotency.Claim, to string) (uuids, logs []string) {
		t.Helper()
		b := setup(t)
		tx, _, err := b.store.Claim(t.Context(), from)
		require.NoError(t, err)
		msg := label("left behind")
		msg.Metadata.Set("idempotency_topic", to)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{msg}))
		wait(time.Hour)
		r, labels := newRouter(t), &topic{}
		b.Install(r.Router)
		r.AddHandler("create-label", "orders-v2", r.channel, "labels", labels, createLabelFor)
		r.addConsumer("audit", "orders", createLabel)
		r.start(t)
		r.publish(t, "orders-v2", order("1"))
		return labels.uuids(), b.logs.All()
	}
	createLabels := idempotency.Key{SubscriberID: "create-label", EventID: "old"}

	inBubble(t, "IsFinishedAlthoughAnotherHandlerReadsTheOldTopic", func(t *testing.T) {
		uuids, _ := left(t, idempotency.Claim{Key: createLabels, Topic: "orders"}, "labels")

		require.Contains(t, uuids, "left behind")
	})

	// Such as by a handler with the same name, in another router or process.
	inBubble(t, "IsNotFinishedOnAnotherTopic", func(t *testing.T) {
		uuids, logs := left(t, idempotency.Claim{Key: createLabels, Topic: "payments"}, "receipts")

		require.NotContains(t, uuids, "left behind")
		require.Len(t, logs, 1)
	})

	// Another service may use another broker.
	inBubble(t, "IsNotFinishedByAnotherService", func(t *testing.T) {
		uuids, logs := left(t, idempotency.Claim{SubscriberID: "billing", EventID: "old", Topic: "payments"}, "labels")

		require.NotContains(t, uuids, "left behind")
		require.Len(t, logs, 1)
	})

	inBubble(t, "IsFinishedByTheSameInstanceIfTheBrokerDropsTheEvent", func(t *testing.T) {
		b, r := setup(t), newRouter(t)
		b.Install(r.Router)
		recovery := time.Now().Add(20 * time.Minute)
		labels := &topic{publish: func(*message.Message) error {
			if time.Now().Before(recovery) {
				return errDown
			}
			return nil
		}}
		r.AddHandler("create-label", "orders", forgetfulBroker{}, "labels", labels, writeThen(func(msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{label("label " + msg.UUID)}, nil
		}))
		r.start(t)

		wait(time.Hour)

		require.Equal(t, []string{"label 1", "label 2"}, labels.uuids())
		require.Zero(t, unpublished(t, b))
	})

	// A GoChannel with PreserveContext gives consumers the context of the producer.
	inBubble(t, "IsNotFinishedByAConsumerThatPassesTheMessagesOn", func(t *testing.T) {
		b, r, mails := setup(t), newRouter(t), &topic{}
		r.channel = gochannel.NewGoChannel(gochannel.Config{PreserveContext: true}, nil)
		b.Install(r.Router, "create-label")
		key := idempotency.Key{SubscriberID: "create-label", EventID: "bad"}
		tx, _, err := b.store.Claim(t.Context(), idempotency.Claim{Key: key, Topic: "orders"})
		require.NoError(t, err)
		require.NoError(t, tx.Commit(t.Context(), []*message.Message{label("bad")}))
		wait(20 * time.Minute)
		labels := &topic{publish: func(msg *message.Message) error {
			if msg.UUID == "bad" {
				return errTooLarge
			}
			return r.channel.Publish("labels", msg)
		}}
		r.AddHandler("create-label", "orders", r.channel, "labels", labels, returning(label("1")))
		r.AddHandler("mail", "labels", r.channel, "mails", mails, message.PassthroughHandler)
		r.start(t)

		r.publish(t, "orders", order("1"))

		require.Equal(t, []string{"1"}, mails.uuids())
		wait(time.Minute)
		require.Equal(t, 1, unpublished(t, b))

		mails.publish = func(*message.Message) error { <-time.After(2 * time.Minute); return nil }
		r.publish(t, "orders", order("2"))
		wait(3 * time.Minute)
		require.NotContains(t, fmt.Sprint(b.logs.All()), "wait for a publisher", "the consumer's publisher is not that of the event")
	})

	inBubble(t, "IsNotRepeatedAfterAShutdown", func(t *testing.T) {
		b, labels := setup(t), &topic{}
		r, _ := start(t, b, labels)
		require.NoError(t, r.channel.Publish("orders", order("1"), order("2"), order("3")))
		synctest.Wait()
		require.Len(t, b.store.Effects(), 3)

		require.NoError(t, r.Close())

		require.Len(t, labels.uuids(), 3)
		require.Zero(t, unpublished(t, b))
	})

	inBubble(t, "IsNotRepeatedAfterAShutdownDuringTheHandler", func(t *testing.T) {
		b, r, labels := setup(t), newRouter(t), &topic{}
		b.Install(r.Router)
		entered, create := make(chan struct{}), returning(label("1"))
		r.AddHandler("create-label", "orders", lateBroker{}, "labels", labels, func(msg *message.Message) ([]*message.Message, error) {
			close(entered)
			<-time.After(200 * time.Millisecond) // meanwhile, the subscription ends
			return create(msg)
		})
		ctx, stop := context.WithCancel(t.Context())
		go func() { r.done <- r.Run(ctx) }()
		<-entered

		stop() // Close would wait for the handler first

		require.NoError(t, <-r.done)
		require.Len(t, labels.uuids(), 1)
		require.Zero(t, unpublished(t, b))
	})

	// The others run in real time, because synctest's clock stands still while a goroutine waits for a lock of the router.
	t.Run("IsFinishedAfterARestart", func(t *testing.T) {
		t.Parallel()
		b := setup(t)
		tried := make(chan struct{}, 1000)
		r, dead := start(t, b, &topic{publish: func(*message.Message) error { tried <- struct{}{}; return errDown }})
		require.NoError(t, r.channel.Publish("orders", order("1")))
		<-tried
		require.NoError(t, r.Close())
		require.Empty(t, dead.uuids())

		labels := &topic{}
		restarted, _ := start(t, b, labels)
		require.NoError(t, restarted.channel.Publish("orders", order("1"))) // the broker redelivers

		await.True(t, func() bool { return len(labels.uuids()) == 1 })
		require.Len(t, b.store.Effects(), 1)
	})

	t.Run("EndsWhenTheRouterCloses", func(t *testing.T) {
		t.Parallel()
		b, r, tried := setup(t), newRouter(t), make(chan struct{}, 1000)
		b.Install(r.Router)
		labels := &topic{publish: func(*message.Message) error { tried <- struct{}{}; return errDown }}
		r.AddHandler("create-label", "orders", lateBroker{}, "labels", labels, returning(label("1")))
		r.start(t)
		<-tried

		require.NoError(t, r.Close(), "it waits for all messages before it closes the publisher")
	})

	t.Run("DoesNotKeepARouterFromClosing", func(t *testing.T) {
		t.Parallel()
		b := setup(t)
		labels := &blocked{entered: make(chan struct{}), closed: make(chan struct{})}
		r, _ := start(t, b, labels)
		require.NoError(t, r.channel.Publish("orders", order("1")))
		<-labels.entered

		require.NoError(t, r.Close())
	})
}

// createLabelFor returns a label for each event.
var createLabelFor = writeThen(func(msg *message.Message) ([]*message.Message, error) {
	return []*message.Message{label("label " + msg.Metadata.Get(idempotency.EventIDMetadata))}, nil
})

// lateBroker delivers a message, and another one while the router closes.
type lateBroker struct{}

func (lateBroker) Close() error { return nil }
func (lateBroker) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message)
	go func() {
		defer close(messages)
		messages <- message.NewMessageWithContext(ctx, "1", nil)
		<-ctx.Done()
		<-time.After(100 * time.Millisecond)
		messages <- message.NewMessageWithContext(ctx, "2", nil)
	}()
	return messages, nil
}

// forgetfulBroker delivers a message, and another one half an hour later. It does not redeliver.
type forgetfulBroker struct{}

func (forgetfulBroker) Close() error { return nil }
func (forgetfulBroker) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	messages := make(chan *message.Message)
	go func() {
		defer close(messages)
		messages <- message.NewMessageWithContext(ctx, "1", nil)
		<-time.After(30 * time.Minute)
		messages <- message.NewMessageWithContext(ctx, "2", nil)
		<-ctx.Done()
	}()
	return messages, nil
}

// blocked is a publisher that hangs until it is closed.
type blocked struct{ entered, closed chan struct{} }

func (p *blocked) Publish(string, ...*message.Message) error {
	close(p.entered)
	<-p.closed
	return errDown
}

func (p *blocked) Close() error {
	close(p.closed)
	return nil
}
