package install

import (
	"reflect"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
)

// launch holds what the handlers of one call to Router.RunHandlers have in common, so that the
// router and the database are searched once for all of them.
type launch struct {
	startup background.Startup

	// subscriberIDs are the IDs that the router's handlers have or would get.
	subscriberIDs map[string]bool

	// waiting has the router's private field for the subscriber of each handler that hasn't joined.
	waiting []subscriberField
}

type subscriberField struct {
	handler string
	value   reflect.Value
}

// joinLaunch returns the launch that s is part of, and the name of its handler. Watermill only
// reveals the name in a message's context, so before the first message we have to look for s in the
// router's private fields. If that fails, the handler misses its startup checks and can't be paused,
// and parking.Wrap refuses to subscribe.
//
// It must only be called during Subscribe. See [compat.SubscriberFields].
func (s *subscription) joinLaunch() (l *launch, handler string, isFound bool) {
	in := s.installation
	in.mu.Lock()
	defer in.mu.Unlock()

	// Usually the router's field holds the subscription itself, which is quick to check.
	holdsSubscription := reflect.ValueOf(s.outermost()).Equal
	if handler, ok := in.launch.take(holdsSubscription); ok {
		return in.launch, handler, true
	}

	// There is at most one match, since each handler gets its own subscription.
	for handler = range compat.SubscriberFields(s.router, reflect.ValueOf(s).Equal) {
		isFound = true
	}

	// The name isn't enough, because a handler that has stopped can be added again.
	fields := subscriberFields(s.router)
	isOwnField := func(field reflect.Value) bool {
		own := fields[handler]
		return isFound && own.CanAddr() && field.CanAddr() && own.Addr().Equal(field.Addr())
	}

	// Watermill doesn't say when RunHandlers is called, but a handler that the last launch isn't
	// waiting for must have been added since.
	if _, ok := in.launch.take(isOwnField); !ok {
		in.launch = in.newLaunch(fields, compat.HandlerNames(s.router))
		in.launch.take(isOwnField)
	}
	return in.launch, handler, isFound
}

// abortLaunch makes the next call to RunHandlers repeat every check, after a handler has failed to
// start.
func (in *installation) abortLaunch() {
	in.mu.Lock()
	defer in.mu.Unlock()

	in.launch = nil
}

func (in *installation) newLaunch(fields map[string]reflect.Value, handlers []string) *launch {
	l := &launch{subscriberIDs: make(map[string]bool)}
	for handler, field := range fields {
		l.waiting = append(l.waiting, subscriberField{handler: handler, value: field})
	}
	for _, handler := range handlers {
		if id, ok := in.expectedID(handler); ok {
			l.subscriberIDs[id] = true
		}
	}

	in.updateNoCoverageNotice(handlers)
	return l
}

// take removes and returns the waiting handler whose field is the wanted one. l may be nil.
func (l *launch) take(isWanted func(field reflect.Value) bool) (handler string, ok bool) {
	if l == nil {
		return "", false
	}

	i := slices.IndexFunc(l.waiting, func(field subscriberField) bool { return isWanted(field.value) })
	if i < 0 {
		return "", false
	}

	handler = l.waiting[i].handler
	l.waiting = slices.Delete(l.waiting, i, i+1)
	return handler, true
}

// subscriberFields returns the field in which the router keeps each handler's subscriber.
func subscriberFields(router *message.Router) map[string]reflect.Value {
	return compat.SubscriberFields(router, func(field reflect.Value) bool {
		return field.Type() == reflect.TypeFor[message.Subscriber]()
	})
}

// outermost returns the handler's subscription that was added last, which is another middleware's
// if the router has several.
func (s *subscription) outermost() *subscription {
	for s.outer != nil {
		s = s.outer
	}
	return s
}
