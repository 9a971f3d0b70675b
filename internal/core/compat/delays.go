package compat

import (
	"reflect"
	"regexp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// packagesWithoutDelays matches the adapters whose publishers never act on a delay.
var packagesWithoutDelays = regexp.MustCompile(`^github\.com/(watermill-idempotency/idempotency/amqpmessage|` +
	`ThreeDotsLabs/watermill-(amqp|aws|bolt|firestore|googlecloud|http|io|kafka|nats|redisstream|sqlite)/.*)$`)

// IgnoresDelays reports whether pub is known to send every message immediately. A wrapper of the
// user's own may hold messages back, whatever it wraps.
func IgnoresDelays(pub message.Publisher) bool {
	isUsers := func(v reflect.Value) bool {
		v = concrete(v)
		return v.IsValid() && !sendsImmediately(v) && !strings.HasPrefix(v.Type().PkgPath(), "github.com/ThreeDotsLabs/")
	}
	return reaches(pub, sendsImmediately) && !reaches(pub, isUsers)
}

// HonorsDelays reports whether pub is or wraps watermill-sql's delayed publisher, and wraps none
// that ignores delays.
func HonorsDelays(pub message.Publisher) bool {
	isQueue := func(v reflect.Value) bool { return sqlSchemaName(concrete(v)) == "PostgreSQLQueueSchema" }
	return reaches(pub, isQueue) && !reaches(pub, sendsImmediately)
}

// ReadsDelays reports whether pub, or the subscriber at its other end, may refuse, skip or delay a
// message that has no delay metadata, as watermill-sql's delayed Pub/Sub does. It's true unless
// every publisher that pub leads to is known to ignore the metadata, so a publisher that we fail to
// recognize still gets it.
func ReadsDelays(pub message.Publisher) bool {
	return readsDelays(reflect.ValueOf(pub), 0)
}

// readsDelays implements [ReadsDelays]. The depth is limited in case publishers refer to each
// other.
func readsDelays(v reflect.Value, depth int) bool {
	v = concrete(v)
	if v.Kind() != reflect.Struct || depth > limits.MaxWrappers {
		return true
	}

	isKnown := sendsImmediately(v)
	isWrapper := false

	for _, field := range v.Fields() {
		field := field

		switch {
		case field.Type() == reflect.TypeFor[delay.PublisherConfig]():
			if !allowsNoDelay(config{value: field}) {
				return true
			}

		case field.Type().Implements(publisherType):
			if readsDelays(field, depth+1) {
				return true
			}
			isWrapper = true

		case !isKnown && leadsTo(publisherType, field.Type(), map[reflect.Type]bool{}):
			// The wrapper may use publishers that we can't inspect.
			return true
		}
	}
	return !isKnown && !isWrapper
}

// allowsNoDelay reports whether a delay.NewPublisher passes on a message without a delay unchanged.
func allowsNoDelay(c config) bool {
	generator := c.lookup("DefaultDelayGenerator")
	return fieldEquals(c, "AllowNoDelay", true) && generator.IsValid() && generator.IsZero()
}

// sendsImmediately reports whether v is one of the publishers that are known to ignore delays.
func sendsImmediately(v reflect.Value) bool {
	v = concrete(v)
	if !v.IsValid() {
		return false
	}

	hasDefaultSchema := strings.HasPrefix(sqlSchemaName(v), "Default")
	return hasDefaultSchema || isGoChannel(v) || packagesWithoutDelays.MatchString(v.Type().PkgPath())
}

// sqlSchemaName returns the type name of a watermill-sql publisher's schema adapter. It returns ""
// for any other publisher, and for an adapter of the user's own.
func sqlSchemaName(publisher reflect.Value) string {
	if !isFromWatermillSQL(publisher) {
		return ""
	}

	schema := concrete(config{value: publisher}.lookup("config.SchemaAdapter"))
	if !isFromWatermillSQL(schema) {
		return ""
	}
	return schema.Type().Name()
}

func isFromWatermillSQL(v reflect.Value) bool {
	return v.IsValid() && strings.HasPrefix(v.Type().PkgPath(), "github.com/ThreeDotsLabs/watermill-sql/")
}
