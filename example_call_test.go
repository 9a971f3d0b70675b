package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// Shorten the idempotency key for a provider that accepts at most 36 characters.
func ExampleShortKey() {
	fmt.Println(idempotency.ShortKey("payment.capture/8f14e45f-ceea-467f-a83f-2f9d4e3c1b6a"))
	// Output: f3d9dd66-0c56-83b3-b217-b89f8fb27c38
}

// Two events request the same payment. The provider is called once, and both events get its response.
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

// The first request fails and is retried. The second event reuses the stored response, so it adds
// no call.
func ExampleWithCallObservers() {
	isBusy := true
	capture := idempotency.Call[string, string]{
		Name: "payment.capture",
		Do: func(context.Context, string, string) (charge string, err error) {
			if isBusy {
				isBusy = false
				return "", idempotency.ErrNotExecuted
			}
			return "charge 1", nil
		},
	}

	idem, err := idempotency.New(idempotencytest.NewMemStore(),
		idempotency.WithSubscriberID("billing"),
		idempotency.WithCallObservers(func(_ context.Context, r idempotency.CallResult) {
			fmt.Println(r.ID.Name, "for", r.Event.EventID+":", r.Outcome) // r.Duration has the latency
		}),
	)
	if err != nil {
		log.Fatal(err)
	}
	pay := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		_, err := capture.Once(msg.Context(), "P-1", "P-1")
		return nil, err
	})
	for _, event := range []string{"order-placed", "order-confirmed"} {
		if _, err := pay(message.NewMessage(event, nil)); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
	// payment.capture for order-placed: not_executed
	// payment.capture for order-placed: succeeded
}

// A decorator inside the handler sees ErrCallPending on the first run. That isn't a failure, so the decorator passes it
// on without reporting it.
func ExampleCall_Once_loggingErrors() {
	logFailures := func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			produced, err := next(msg)
			if err != nil && !errors.Is(err, idempotency.ErrCallPending) {
				fmt.Println("handler failed:", err)
			}
			return produced, err
		}
	}

	email := idempotency.Call[string, bool]{
		Name: "shipping.email",
		Do: func(_ context.Context, _, orderID string) (bool, error) {
			fmt.Println("sending the email for", orderID)
			return true, nil
		},
	}

	idem, err := idempotency.New(idempotencytest.NewMemStore(), idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0))
	if err != nil {
		log.Fatal(err)
	}
	notify := idem.Middleware(logFailures(func(msg *message.Message) ([]*message.Message, error) {
		orderID := string(msg.Payload)
		_, err := email.Once(msg.Context(), orderID, orderID)
		return nil, err
	}))
	if _, err := notify(message.NewMessage("order-shipped", []byte("O-104"))); err != nil {
		log.Fatal(err)
	}

	// A message without an order has no operation key, which is a real failure.
	_, _ = notify(message.NewMessage("order-missing", nil))
	// Output:
	// sending the email for O-104
	// handler failed: idempotency: call "shipping.email/": invalid operation key: the value is empty
}

// The provider charges the card, but its response is lost. Calling Do again could charge the card twice, so the
// middleware waits for Timeout to expire and then uses Find to look up the charge. In a real service, enable parking
// so that other events can continue in the meantime.
func ExampleCall_find() {
	charges := make(map[string]string) // the provider's records, by the reference sent with each charge

	capture := idempotency.Call[string, string]{
		Name:    "payment.capture",
		Timeout: 2 * time.Second, // In production, set this above the provider's longest processing time.
		Do: func(_ context.Context, key, _ string) (string, error) {
			fmt.Println("charging", key)
			charges[key] = "charge 1"
			return "", errors.New("connection reset by peer")
		},
		Find: func(_ context.Context, key, _ string) (string, error) {
			fmt.Println("looking up", key)
			charge, ok := charges[key]
			if !ok {
				// The charge could still appear, so don't assume that it failed.
				return "", idempotency.ErrUncertain
			}
			return charge, nil
		},
	}

	idem, err := idempotency.New(idempotencytest.NewMemStore(),
		idempotency.WithSubscriberID("billing"), idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		log.Fatal(err)
	}
	pay := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		paymentID := string(msg.Payload)
		charge, err := capture.Once(msg.Context(), paymentID, paymentID)
		if err != nil {
			return nil, err
		}
		fmt.Println("paid with", charge)
		return nil, nil
	})
	if _, err := pay(message.NewMessage("order-placed", []byte("P-1"))); err != nil {
		log.Fatal(err)
	}
	// Output:
	// charging payment.capture/P-1
	// looking up payment.capture/P-1
	// paid with charge 1
}
