package idempotency_test

import (
	"context"
	"fmt"
	"log"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// Some providers accept idempotency keys of up to 36 characters.
func ExampleShortKey() {
	fmt.Println(idempotency.ShortKey("payment.capture/8f14e45f-ceea-467f-a83f-2f9d4e3c1b6a"))
	// Output: f3d9dd66-0c56-83b3-b217-b89f8fb27c38
}

// Two events ask for one payment.
func ExampleCall_Once() {
	capture := idempotency.Call[string, string]{
		Name: "payment.capture",
		Do: func(_ context.Context, key, _ string) (charge string, err error) {
			fmt.Println("the provider gets", key)
			return "charge 1", nil
		},
	}

	idem, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberID("billing"))
	if err != nil {
		log.Fatal(err)
	}
	pay := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		paymentID := string(msg.Payload)
		charge, err := capture.Once(msg.Context(), paymentID, paymentID)
		if err != nil {
			return nil, err
		}
		fmt.Println(msg.UUID, "gets", charge)
		return nil, nil
	})
	for _, event := range []string{"order-placed", "order-confirmed"} {
		if _, err := pay(message.NewMessage(event, []byte("P-1"))); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
	// the provider gets payment.capture/P-1
	// order-placed gets charge 1
	// order-confirmed gets charge 1
}
