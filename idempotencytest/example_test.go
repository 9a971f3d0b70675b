package idempotencytest_test

import (
	"context"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// This example delivers an event twice without a database or a router, as a unit test would. To test against a real
// database, see the Run example.
func Example() {
	store := idempotencytest.NewMemStore()
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping.create-label"))
	if err != nil {
		log.Fatal(err)
	}
	createLabel := idem.Middleware(idempotency.Handler(
		func(_ context.Context, tx *idempotencytest.MemTx, msg *message.Message) ([]*message.Message, error) {
			return nil, tx.Write("label for " + string(msg.Payload))
		}))

	for range 2 {
		if _, err := createLabel(message.NewMessage("1", []byte("O-104"))); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println(store.Effects())
	// Output: [label for O-104]
}
