package parking_test

import (
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

// After a few failed calls, the breaker opens, so later events can be parked without calling the service.
func ExampleBreaker() {
	var carrier parking.Breaker
	calls := 0
	ship := func(msg *message.Message) error {
		return carrier.Do(msg.Context(), func() error {
			calls++
			return idempotency.Unavailable(errors.New("the carrier answers 503"))
		})
	}

	waiting := 0
	for range 100 {
		if errors.Is(ship(message.NewMessage(watermill.NewUUID(), nil)), idempotency.ErrUnavailable) {
			waiting++
		}
	}
	fmt.Println("events that wait:", waiting)
	fmt.Println("fewer than 10 calls:", calls < 10)
	// Output:
	// events that wait: 100
	// fewer than 10 calls: true
}
