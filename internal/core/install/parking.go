package install

import (
	"cmp"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// findParkingHost gives one of package parking's subscribers access to the middleware's store,
// logger and subscriber IDs. The subscriber calls it through [parked.FindHost] while subscribing.
// It returns nil if this middleware doesn't know the subscriber's handler.
func (s *subscription) findParkingHost(tag parked.Tag) (*parked.Host, error) {
	// parking.Wrap has no tag until it knows its handler's subscriber ID.
	if tag == (parked.Tag{}) {
		return s.hostForOwnHandler()
	}

	for handler, handlerTag := range parkingTags(s.router) {
		if handlerTag == tag && s.installation.covers(handler) {
			return s.installation.hostForTaggedHandler(handler, tag)
		}
	}
	return nil, nil
}

// hostForOwnHandler returns the host for a subscriber from parking.Wrap. Several handlers may share
// that subscriber, so we identify the handler by s, which belongs to exactly one.
func (s *subscription) hostForOwnHandler() (*parked.Host, error) {
	handler, ok := s.findHandler()
	if !ok {
		return nil, nil
	}

	in := s.installation
	if in.covers(handler) {
		id, err := s.SubscriberID(handler)
		return in.newHost(id), err
	}

	// The handler is left out, so it's fine if the options don't give it an ID.
	id, _ := in.installer.SubscriberIDOf(handler)
	host := in.newHost(cmp.Or(id, handler))
	host.IsLeftOut = true
	return host, nil
}

// hostForTaggedHandler returns the host for a subscriber from parking.Subscriber, which brings its
// own subscriber ID.
func (in *installation) hostForTaggedHandler(handler string, tag parked.Tag) (*parked.Host, error) {
	// A handler that was added after router.Run isn't registered under the tag's ID yet.
	entry := in.handlers.find(handler)
	if entry == nil || entry.id != tag.SubscriberID {
		if _, err := in.handlers.register(in.installer, handler, handler, tag); err != nil {
			return nil, err
		}
	}

	// The tag provides the ID, so it's fine if the options don't.
	defaultID, _ := in.installer.SubscriberIDOf(handler)
	return in.newHost(defaultID), nil
}

func (in *installation) newHost(defaultID string) *parked.Host {
	return &parked.Host{
		Store:      in.installer.Store,
		Logger:     in.installer.Logger,
		DefaultID:  defaultID,
		IsRunning:  in.installer.IsRunning,
		Subscribed: &in.parkingIDs,
	}
}
