package idempotencytest_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

// This example delivers an order twice, then a malformed event and one that has to wait behind it.
func ExampleBroker() {
	t := &exampleTest{} // In a test, use its *testing.T.
	defer t.end()

	store := idempotencytest.NewMemStore()
	broker := idempotencytest.NewBroker(t, store)
	router, err := newLabelRouter(t.Context(), store, broker, broker)
	if err != nil {
		t.Fatalf("%v", err)
	}
	broker.Start(router)

	good, malformed, behind := newOrder("1", "O-104", "Oslo"), newOrder("2", "O-105", ""), newOrder("3", "O-105", "Rome")
	broker.Deliver("orders", good, good, malformed, behind)

	fmt.Println("written:", store.Effects())
	for _, msg := range broker.Published("labels") {
		fmt.Println("published:", msg.Metadata.Get("order_id"))
	}
	for _, event := range idempotencytest.Parked(t, store) {
		fmt.Printf("parked: event %s is %s %q\n", event.EventID, event.State, event.Error)
	}
	// Output:
	// written: [label to Oslo]
	// published: O-104
	// parked: event 2 is stuck "the order has no address"
	// parked: event 3 is behind ""
}

// newLabelRouter is the wiring that main uses too, with a real store and broker.
func newLabelRouter(
	ctx context.Context, store idempotency.Store, pub message.Publisher, sub message.Subscriber,
) (*message.Router, error) {
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), idempotency.WithOrderingKey("order_id"))
	if err != nil {
		return nil, err
	}
	publisher, err := outbox.Open(ctx, idem, pub)
	if err != nil {
		return nil, err
	}

	router := message.NewDefaultRouter(nil)
	idem.Install(router)
	router.AddConsumerHandler("create-label", "orders", parking.Wrap(sub), idempotency.ConsumerHandler(
		func(ctx context.Context, tx *idempotencytest.MemTx, msg *message.Message) error {
			if len(msg.Payload) == 0 {
				return idempotency.Permanent(errors.New("the order has no address"))
			}
			if err := tx.Write("label to " + string(msg.Payload)); err != nil {
				return err
			}
			return publisher.Publish("labels", message.NewMessageWithContext(ctx, watermill.NewUUID(), nil))
		}))
	return router, nil
}

func newOrder(eventID, orderID, address string) *message.Message {
	msg := message.NewMessage(eventID, []byte(address))
	msg.Metadata.Set("order_id", orderID)
	return msg
}

// exampleTest stands in for the *testing.T that an example doesn't have.
type exampleTest struct {
	testing.TB

	cleanups []func()
}

func (*exampleTest) Helper()                           {}
func (*exampleTest) Context() context.Context          { return context.Background() }
func (*exampleTest) Errorf(format string, args ...any) { log.Fatalf(format, args...) }
func (*exampleTest) Fatalf(format string, args ...any) { log.Fatalf(format, args...) }
func (t *exampleTest) Cleanup(fn func())               { t.cleanups = append(t.cleanups, fn) }

func (t *exampleTest) end() {
	for _, cleanup := range slices.Backward(t.cleanups) {
		cleanup()
	}
}
