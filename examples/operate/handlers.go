package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// attemptsPerFailure makes failOccasionally fail once in this many attempts, on average.
const attemptsPerFailure = 2000

// failOccasionally stands in for a healthy handler that hits the odd transient error.
func failOccasionally(*message.Message) error {
	if rand.IntN(attemptsPerFailure) == 0 { //nolint:gosec // A simulation doesn't need secure randomness.
		return errors.New("out of paper")
	}
	return nil
}

// shippingHandler fails on the events from [failingOrders], so that there are parked events to see.
type shippingHandler struct {
	hasRateForNorway atomic.Bool
}

func (h *shippingHandler) createLabel(msg *message.Message) error {
	payload := string(msg.Payload)

	if strings.Contains(payload, `"NO"`) {
		// Pretend that someone adds the missing rate right after the first failure, so that
		// clicking Retry in the web UI succeeds.
		hadRate := h.hasRateForNorway.Swap(true)
		if !hadRate {
			return idempotency.Permanent(errors.New(`no shipping rate for country "NO"`))
		}
	}

	if strings.Contains(payload, "freight") {
		return idempotency.Unavailable(fmt.Errorf("book freight for %s: 503 Service Unavailable", orderID(msg)))
	}
	return nil
}
