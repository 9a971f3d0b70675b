package install

import (
	"cmp"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// tagsOf returns the tag of each handler whose subscriber comes from parking.Subscriber.
func tagsOf(router *message.Router) map[string]parked.Tag {
	tags := make(map[string]parked.Tag)
	isTag := func(field reflect.Value) bool { return field.Type() == reflect.TypeFor[parked.Tag]() }
	for handler, field := range compat.SubscriberFields(router, isTag) {
		tags[handler] = parked.Tag{SubscriberID: field.FieldByName("SubscriberID").String(), Serial: field.FieldByName("Serial").Uint()}
	}
	return tags
}

// host returns what the middleware lends to the subscriber with the tag, or nil if it knows no such handler.
func (s *subscription) host(tag parked.Tag) (*parked.Host, error) {
	if tag == (parked.Tag{}) {
		return s.hostOfOwnHandler()
	}
	in, m := s.installation, s.installation.m
	for handler, found := range tagsOf(s.router) {
		if found != tag || !in.covers(handler) {
			continue
		}
		// The handler may have been added after router.Run.
		if entry := in.roster.find(handler); entry == nil || entry.id != tag.SubscriberID {
			if _, err := in.roster.register(m, handler, handler, tag); err != nil {
				return nil, err
			}
		}
		// The options need not give the handler any ID.
		defaultID, _ := m.SubscriberIDOf(handler)
		return in.hostFor(defaultID), nil
	}
	return nil, nil
}

// hostOfOwnHandler is for parking.Wrap, whose subscriber may belong to several handlers. Only this decorator belongs to exactly one.
func (s *subscription) hostOfOwnHandler() (*parked.Host, error) {
	handler, ok := s.handler()
	if !ok {
		return nil, nil
	}
	if s.installation.covers(handler) {
		id, err := s.SubscriberID(handler)
		return s.installation.hostFor(id), err
	}
	// The options need not give the handler any ID.
	id, _ := s.installation.m.SubscriberIDOf(handler)
	host := s.installation.hostFor(cmp.Or(id, handler))
	host.IsLeftOut = true
	return host, nil
}

func (in *installation) hostFor(defaultID string) *parked.Host {
	return &parked.Host{Store: in.m.Store, Logger: in.m.Logger, DefaultID: defaultID, IsRunning: in.m.IsRunning, Subscribed: &in.parking}
}
