package idempotency

import (
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// subscriberIDOf returns a handler's subscriber ID, or an [ErrSetup] if the options don't give it a
// valid one.
func (c *config) subscriberIDOf(handler string) (string, error) {
	var id string
	switch {
	case c.subscriberID != nil:
		id = *c.subscriberID

	case handler == "":
		return "", fmt.Errorf("%w: the handler has no subscriber ID, because it runs without a router; "+
			"use WithSubscriberID", ErrSetup)

	case c.subscriberIDs[handler] != "":
		id = c.subscriberIDs[handler]

	case c.subscriberPrefix != nil:
		id = *c.subscriberPrefix + handler
		if err := c.checkNotReserved(handler, id); err != nil {
			return "", err
		}

	case c.subscriberIDs != nil:
		return "", fmt.Errorf("%w: handler %q is not in WithSubscriberIDs; add it, with its old ID if you renamed it",
			ErrSetup, handler)

	default:
		id = handler
	}

	if err := event.CheckID(id, MaxSubscriberIDLength); err != nil {
		return "", fmt.Errorf("%w: subscriber ID %q: %w; give the handler another name", ErrSetup, id, err)
	}
	return id, nil
}

// checkNotReserved returns an error if WithSubscriberIDs reserves id for a renamed handler. The
// general check for handlers that share an ID isn't enough, because the renamed handler may run in
// another process.
func (c *config) checkNotReserved(handler, id string) error {
	for renamed, reservedID := range c.subscriberIDs {
		if reservedID == id {
			return fmt.Errorf("%w: handlers %q and %q share subscriber ID %q and would skip each other's events; "+
				"WithSubscriberIDs keeps that ID for the first, so give the second another name",
				ErrSetup, renamed, handler, id)
		}
	}
	return nil
}

// checkParkingID returns an error if the subscriber ID that a handler was given in
// parking.Subscriber is invalid or contradicts the options.
func (c *config) checkParkingID(handler, id string) error {
	if err := event.CheckID(id, MaxSubscriberIDLength); err != nil {
		return fmt.Errorf("%w: the subscriber ID of handler %q in parking.Subscriber: %w", ErrSetup, handler, err)
	}

	mappedID, isMapped := c.subscriberIDs[handler]

	var mismatch string
	switch {
	case c.subscriberID != nil && *c.subscriberID != id:
		mismatch = fmt.Sprintf("%q in WithSubscriberID; "+
			"use parking.Wrap, and give the option the ID that has its claims", *c.subscriberID)
	case isMapped && mappedID != id:
		mismatch = fmt.Sprintf("%q in WithSubscriberIDs; "+
			"use parking.Wrap, and give the map the ID that has its claims", mappedID)
	case c.lacksPrefix(id):
		mismatch = fmt.Sprintf("WithSubscriberPrefix sets %q; use parking.Wrap, and if the ID already has claims, "+
			"replace the prefix by WithSubscriberIDs with every handler", *c.subscriberPrefix)
	default:
		return nil
	}

	return fmt.Errorf("%w: handler %q has subscriber ID %q in parking.Subscriber, but %s",
		ErrSetup, handler, id, mismatch)
}

// lacksPrefix reports whether a subscriber prefix is configured and id doesn't start with it.
func (c *config) lacksPrefix(id string) bool {
	return c.subscriberPrefix != nil && !strings.HasPrefix(id, *c.subscriberPrefix)
}
