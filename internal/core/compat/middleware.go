package compat

import (
	"reflect"
	"regexp"
	"runtime"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// This file reads a router's private list of middleware, which recovery needs because Watermill
// only runs middleware for a message from the subscriber. If the list can't be found, unpublished
// messages stay stored. If a function isn't recognized, it's treated like the user's own.

// CorrelationIDKey repeats the constant of Watermill's package middleware, which would add
// dependencies.
const CorrelationIDKey = "correlation_id"

// harmlessMiddleware matches the name or file of a middleware that adds at most a correlation ID
// or a trace to returned messages. Inlining renames a closure, so those go by their file.
var harmlessMiddleware = regexp.MustCompile(`/message/router/middleware\.(\(\*)?(CircuitBreaker|CorrelationID|` +
	`Deduplicator|DelayOnError|IgnoreErrors|InstantAck|poisonQueue|Recoverer|Retry|Throttle)\b` +
	`|/message/router/middleware/timeout\.go$` +
	`|/components/metrics\.HandlerPrometheusMetricsMiddleware\.` +
	`|/idempotency/otel\.Middleware$` +
	`|/idempotency\.\(\*Middleware\)\.Middleware-fm$` +
	`|/idempotency/internal/core/install\.`)

// MiddlewareList is the middleware that a router had at one moment.
type MiddlewareList struct {
	entries reflect.Value
}

// Chain describes the middleware of one handler.
type Chain struct {
	// Unknown has the middleware that may do anything to returned messages, outermost first.
	Unknown []message.HandlerMiddleware

	// HasCorrelationID reports whether the handler has middleware.CorrelationID.
	HasCorrelationID bool
}

// MiddlewareOf returns the router's middleware so far. It doesn't lock the list, so call it only
// where router.AddMiddleware would be safe.
func MiddlewareOf(router *message.Router) MiddlewareList {
	for _, field := range reflect.ValueOf(router).Elem().Fields() {
		if field.Kind() != reflect.Slice || field.Type().Elem().Kind() != reflect.Struct {
			continue
		}

		fn, hasFunc := field.Type().Elem().FieldByName("Handler")
		_, hasName := field.Type().Elem().FieldByName("HandlerName")
		if hasFunc && hasName && fn.Type == reflect.TypeFor[message.HandlerMiddleware]() {
			// The router only ever appends, so these entries won't change.
			return MiddlewareList{entries: field.Slice(0, field.Len())}
		}
	}
	return MiddlewareList{}
}

// ChainOf describes a handler's middleware. It returns false if the router's list wasn't found.
func (l MiddlewareList) ChainOf(handler string) (chain Chain, ok bool) {
	if !l.entries.IsValid() {
		return Chain{}, false
	}

	for _, entry := range l.entries.Seq2() {
		// The router's own middleware has no handler name.
		if owner := readField[string](entry.FieldByName("HandlerName")); owner != "" && owner != handler {
			continue
		}

		field := entry.FieldByName("Handler")
		fn := runtime.FuncForPC(field.Pointer())
		file, _ := fn.FileLine(fn.Entry())

		if strings.HasSuffix(fn.Name(), "/message/router/middleware.CorrelationID") {
			chain.HasCorrelationID = true
		}
		if !harmlessMiddleware.MatchString(fn.Name()) && !harmlessMiddleware.MatchString(file) {
			chain.Unknown = append(chain.Unknown, readField[message.HandlerMiddleware](field))
		}
	}
	return chain, true
}
