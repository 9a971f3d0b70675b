package idempotency

import (
	"fmt"
	"maps"
	"slices"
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
		return "", fmt.Errorf("%w: the handler has no subscriber ID because it's running without a router; "+
			"set the ID with WithSubscriberID", ErrSetup)

	case c.subscriberIDs[handler] != "":
		id = c.subscriberIDs[handler]

	case c.subscriberPrefix != nil:
		id = *c.subscriberPrefix + handler
		if err := c.checkNotReserved(handler, id); err != nil {
			return "", err
		}

	default:
		return "", fmt.Errorf("%w: handler %q is missing from the WithSubscriberIDs map; "+
			"add an entry, using the old subscriber ID if you renamed the handler",
			ErrSetup, handler)
	}

	if err := event.CheckID(id, MaxSubscriberIDLength); err != nil {
		return "", fmt.Errorf("%w: invalid subscriber ID %q: %w; rename the handler", ErrSetup, id, err)
	}
	return id, nil
}

// serviceNames returns the names by which an outbox recognizes this middleware's service.
func (c *config) serviceNames() []string {
	switch {
	case c.subscriberPrefix != nil:
		return []string{*c.subscriberPrefix}
	case c.subscriberID != nil:
		return []string{*c.subscriberID}
	default:
		return slices.Sorted(maps.Values(c.subscriberIDs))
	}
}

// checkNotReserved returns an error if WithSubscriberIDs reserves id for a renamed handler. The
// general check for handlers that share an ID isn't enough, because the renamed handler may run in
// another process.
func (c *config) checkNotReserved(handler, id string) error {
	for renamed, reservedID := range c.subscriberIDs {
		if reservedID == id {
			return fmt.Errorf("%w: handlers %q and %q share subscriber ID %q and would skip each other's events; "+
				"rename the second handler, since WithSubscriberIDs reserves that ID for the first",
				ErrSetup, renamed, handler, id)
		}
	}
	return nil
}

// checkParkingID returns an error if the subscriber ID that a handler was given in
// parking.Subscriber is invalid or contradicts the options.
func (c *config) checkParkingID(handler, id string) error {
	if err := event.CheckID(id, MaxSubscriberIDLength); err != nil {
		return fmt.Errorf("%w: invalid subscriber ID passed to parking.Subscriber for handler %q: %w",
			ErrSetup, handler, err)
	}

	mappedID, isMapped := c.subscriberIDs[handler]

	var mismatch string
	switch {
	case c.subscriberID != nil && *c.subscriberID != id:
		mismatch = fmt.Sprintf("%q in WithSubscriberID; switch to parking.Wrap, "+
			"and pass WithSubscriberID the ID that the handler's claims are stored under", *c.subscriberID)
	case isMapped && mappedID != id:
		mismatch = fmt.Sprintf("%q in WithSubscriberIDs; switch to parking.Wrap, "+
			"and map the handler to the ID that its claims are stored under", mappedID)
	case c.lacksPrefix(id):
		mismatch = fmt.Sprintf("WithSubscriberPrefix requires the prefix %q; switch to parking.Wrap, "+
			"and if the ID already has claims, "+
			"replace the prefix with a WithSubscriberIDs map that lists every handler", *c.subscriberPrefix)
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
