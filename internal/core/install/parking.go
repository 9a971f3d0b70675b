package install

import (
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file connects package parking's subscribers to the middleware. A subscriber from
// parking.Subscriber identifies itself with a tag that contains its subscriber ID. In return it
// gets a host, which saves the user from configuring the same store and logger twice.

// findParkingHost gives one of package parking's subscribers access to the middleware's store,
// logger and subscriber IDs. The subscriber calls it through [parked.FindHost] while subscribing.
// If this middleware doesn't know the subscriber's handler, the host is nil, which makes FindHost
// ask the router's other middlewares.
func (s *subscription) findParkingHost(tag parked.Tag) (*parked.Host, error) {
	// parking.Wrap has no tag until it knows its handler's subscriber ID.
	if !isTagged(tag) {
		return s.hostForUntaggedHandler()
	}

	for handler, handlerTag := range parkingTags(s.router) {
		if handlerTag == tag && s.installation.covers(handler) {
			return s.installation.hostForTaggedHandler(handler, tag)
		}
	}
	return nil, nil
}

// hostForUntaggedHandler returns the host for a subscriber from parking.Wrap. Several handlers may
// share that subscriber, so we identify the handler by s, which belongs to exactly one.
func (s *subscription) hostForUntaggedHandler() (*parked.Host, error) {
	handler, ok := s.findHandler()
	if !ok {
		return nil, nil
	}

	in := s.installation
	if !in.covers(handler) {
		return in.hostForLeftOutHandler(handler), nil
	}

	id, err := s.SubscriberID(handler)
	if err != nil {
		return nil, err
	}
	return in.newHost(id), nil
}

// hostForLeftOutHandler returns the host for an unprotected handler. The options don't have to give
// such a handler a subscriber ID, so the default, its name, stands in.
func (in *installation) hostForLeftOutHandler(handler string) *parked.Host {
	id, ok := in.installer.configuredID(handler)
	if !ok {
		id = handler
	}

	host := in.newHost(id)
	host.IsLeftOut = true
	return host
}

// hostForTaggedHandler returns the host for a subscriber from parking.Subscriber, which brings its
// own subscriber ID.
func (in *installation) hostForTaggedHandler(handler string, tag parked.Tag) (*parked.Host, error) {
	// A handler that was added after router.Run isn't registered under the tag's ID yet.
	entry, ok := in.handlers.find(handler)
	if !ok || entry.id != tag.SubscriberID {
		owner := handler
		if err := in.registerTagged(handler, owner, tag); err != nil {
			return nil, err
		}
	}

	// The tag provides the ID, so it's fine if the options don't.
	defaultID, _ := in.installer.configuredID(handler)
	return in.newHost(defaultID), nil
}

// registerTagged gives a handler the subscriber ID that was passed to parking.Subscriber, unless
// the options contradict it. The ID is reserved for owner, which is the handler's name unless
// several handlers share the ID on purpose; see [Installer.idOwner].
func (in *installation) registerTagged(handler, owner string, tag parked.Tag) error {
	if err := in.installer.CheckParkingID(handler, tag.SubscriberID); err != nil {
		return err
	}
	return in.handlers.register(handler, owner, in.installer.keyOf(tag.SubscriberID))
}

func (in *installation) newHost(defaultID string) *parked.Host {
	return &parked.Host{
		Store:      in.installer.Store,
		Logger:     in.installer.Logger,
		DefaultID:  defaultID,
		IsRunning:  in.installer.IsRunning,
		NamesInUse: &in.parkingIDs,
	}
}

// isTagged reports whether tag comes from parking.Subscriber, which is given a subscriber ID.
func isTagged(tag parked.Tag) bool {
	return tag != parked.Tag{}
}
