package compat

import (
	"maps"
	"reflect"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// SubscriberFields finds a wanted field in the subscriber of each handler, or in a subscriber that it wraps. The result
// maps the names of handlers to such fields.
//
// A router shows which subscriber a handler has only in the context of a message, which is too late to refuse a wrong setup. So this
// reads the router's private map of handlers. It finds the fields by their types, so Watermill may rename them. Call it only from a
// plugin, a decorator or Subscribe, because the map may change at other times.
func SubscriberFields(router *message.Router, isWanted func(field reflect.Value) bool) map[string]reflect.Value {
	found := make(map[string]reflect.Value)
	fields := reflect.ValueOf(router).Elem()
	for i := range fields.NumField() {
		if handlers := fields.Field(i); handlers.Kind() == reflect.Map && handlers.Type().Key().Kind() == reflect.String {
			for name, handler := range handlers.Seq2() {
				visitsLeft := limits.MaxWrappers
				if field, ok := findField(handler, reflect.TypeFor[message.Subscriber](), isWanted, &visitsLeft); ok {
					found[name.String()] = field
				}
			}
		}
	}
	return found
}

// HandlerNames returns the names that [SubscriberFields] can find. The router holds its lock while it starts a handler, so
// Router.Handlers would hang there if a later version took that lock.
func HandlerNames(router *message.Router) []string {
	return slices.Collect(maps.Keys(SubscriberFields(router, func(reflect.Value) bool { return true })))
}

// findField searches a struct, and those of its fields that implement the interface wrapped.
// The bound ends the search if wrappers refer to each other.
func findField(v reflect.Value, wrapped reflect.Type, isWanted func(field reflect.Value) bool, visitsLeft *int) (reflect.Value, bool) {
	v = concrete(v)
	if *visitsLeft--; *visitsLeft < 0 || v.Kind() != reflect.Struct {
		return v, false
	}
	for i := range v.NumField() {
		switch field := v.Field(i); {
		case isWanted(field):
			return field, true
		case field.Type().Implements(wrapped):
			if inner, ok := findField(field, wrapped, isWanted, visitsLeft); ok {
				return inner, true
			}
		}
	}
	return v, false
}

// concrete returns the value behind an interface and a pointer, or the zero Value if either is nil.
func concrete(v reflect.Value) reflect.Value {
	if v.Kind() == reflect.Interface {
		v = v.Elem()
	}
	return reflect.Indirect(v)
}
