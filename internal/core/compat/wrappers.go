package compat

import (
	"iter"
	"maps"
	"reflect"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// This file searches private fields for the subscribers inside a router, and for the subscribers
// and publishers inside wrappers. Watermill has no accessor for a handler's subscriber and no way
// to unwrap a decorator. A message's context does name the subscriber, but by then it's too late to
// reject an invalid setup.
//
// Fields are matched by type, so Watermill is free to rename them. If its structure changes more
// than that, the searches find nothing. Handlers then miss their startup checks and can't be paused
// (which is logged), parking fails at startup, and a wrapped GoChannel can lose messages during a
// shutdown.

// publisherType matches anything that a wrapper could publish to, even if it has no Close method.
var publisherType = reflect.TypeFor[interface {
	Publish(topic string, messages ...*message.Message) error
}]()

// SubscriberFields searches each of the router's handlers, its subscriber and any subscribers
// inside that one for a field that satisfies isWanted. It returns the first match for each handler,
// by handler name.
//
// It reads the router's map of handlers without locking it. Call it only from a plugin, a decorator
// or Subscribe, because the map may change at any other time.
func SubscriberFields(router *message.Router, isWanted func(field reflect.Value) bool) map[string]reflect.Value {
	found := make(map[string]reflect.Value)
	for name, handler := range handlersOf(router) {
		search := newFieldSearch(reflect.TypeFor[message.Subscriber](), isWanted)
		if field, ok := search.find(handler); ok {
			found[name] = field
		}
	}
	return found
}

// Publishers returns the publishers of the wanted handlers, by handler name. For a handler that has
// started to subscribe, that includes the router's decorators. It may be called from the same
// places as [SubscriberFields].
func Publishers(router *message.Router, isWanted func(handler string) bool) map[string]message.Publisher {
	isPublisher := func(field reflect.Value) bool {
		return field.Type() == reflect.TypeFor[message.Publisher]()
	}

	found := make(map[string]message.Publisher)
	for name, handler := range handlersOf(router) {
		if !isWanted(name) {
			continue
		}
		if field, ok := newFieldSearch(publisherType, isPublisher).find(handler); ok {
			found[name] = readField[message.Publisher](field)
		}
	}
	return found
}

// handlersOf yields the entries of the router's private map of handlers.
func handlersOf(router *message.Router) iter.Seq2[string, reflect.Value] {
	return func(yield func(string, reflect.Value) bool) {
		routerValue := reflect.ValueOf(router).Elem()
		for _, candidate := range routerValue.Fields() {
			candidate := candidate
			isHandlerMap := candidate.Kind() == reflect.Map && candidate.Type().Key().Kind() == reflect.String
			if !isHandlerMap {
				continue
			}

			for name, handler := range candidate.Seq2() {
				if !yield(name.String(), handler) {
					return
				}
			}
		}
	}
}

// HandlerNames returns the names of the handlers that [SubscriberFields] can find, and may be
// called from the same places. The router holds its lock while it starts a handler, so calling
// Router.Handlers there would deadlock if Watermill ever made that method take the lock.
func HandlerNames(router *message.Router) []string {
	anyField := func(reflect.Value) bool { return true }
	return slices.Collect(maps.Keys(SubscriberFields(router, anyField)))
}

// ReachesGoChannel reports whether pub is a GoChannel or wraps one, as decorators and the outbox's
// publisher do.
func ReachesGoChannel(pub message.Publisher) bool {
	return reaches(pub, isGoChannel)
}

// PreservesContext reports whether sub is or wraps a GoChannel that delivers each message with the
// context that it was published with.
func PreservesContext(sub message.Subscriber) bool {
	search := newFieldSearch(subscriberType, func(field reflect.Value) bool {
		return field.Type() == reflect.TypeFor[gochannel.Config]()
	})
	field, ok := search.find(reflect.ValueOf(sub))
	return ok && readField[gochannel.Config](field).PreserveContext
}

// PublisherField returns the first field of the given type in pub, or in a publisher that it wraps.
func PublisherField(pub message.Publisher, fieldType reflect.Type) (reflect.Value, bool) {
	search := newFieldSearch(publisherType, func(field reflect.Value) bool {
		return field.Type() == fieldType
	})
	return search.find(reflect.ValueOf(pub))
}

// reaches reports whether pub, or any publisher that it wraps, satisfies isWanted.
func reaches(pub message.Publisher, isWanted func(publisher reflect.Value) bool) bool {
	v := reflect.ValueOf(pub)
	if isWanted(v) {
		return true
	}

	search := newFieldSearch(publisherType, func(field reflect.Value) bool {
		return field.Type().Implements(publisherType) && isWanted(field)
	})
	_, isFound := search.find(v)
	return isFound
}

// fieldSearch is a depth-first search for a struct field through nested wrappers.
type fieldSearch struct {
	// wrapped is an interface type. The search only descends into fields that implement it.
	wrapped reflect.Type

	isWanted func(field reflect.Value) bool

	// visitsLeft ends the search if wrappers refer to each other.
	visitsLeft int
}

func newFieldSearch(wrapped reflect.Type, isWanted func(field reflect.Value) bool) *fieldSearch {
	return &fieldSearch{wrapped: wrapped, isWanted: isWanted, visitsLeft: limits.MaxWrappers}
}

// find returns the first wanted field in v or in anything that v wraps.
func (s *fieldSearch) find(v reflect.Value) (reflect.Value, bool) {
	v = concrete(v)
	s.visitsLeft--
	if s.visitsLeft < 0 || v.Kind() != reflect.Struct {
		return reflect.Value{}, false
	}

	for _, field := range v.Fields() {
		field := field
		if s.isWanted(field) {
			return field, true
		}
		if !field.Type().Implements(s.wrapped) {
			continue
		}

		inner, ok := s.find(field)
		if ok {
			return inner, true
		}
	}
	return reflect.Value{}, false
}

// concrete returns the value behind an interface and a pointer, or the zero Value if either is nil.
func concrete(v reflect.Value) reflect.Value {
	if v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return reflect.Indirect(v)
}
